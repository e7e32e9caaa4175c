// Unmodified stream consumers must receive every change, although a node is killed.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { after, afterEach, before, test } from "node:test";
import { promisify } from "node:util";
import { DynamoDB } from "@aws-sdk/client-dynamodb";
import { DynamoDBStreams } from "@aws-sdk/client-dynamodb-streams";
import readStream from "dynamodb-streams-readable";
import OfflineStreams from "serverless-offline-dynamodb-streams/src/dynamodb-streams.js";
import { Cluster, DEFAULT_PARTITIONS } from "../common/cluster.mjs";
import { tempDir, until } from "../common/processes.mjs";

/** The only local endpoint that tap-dynamodb supports. */
const PORT = 8000;
const credentials = { accessKeyId: "any", secretAccessKey: "any" };
const config = { endpoint: `http://127.0.0.1:${PORT}`, region: "us-east-1", maxAttempts: 20 };
const db = new DynamoDB({ ...config, credentials });
const streams = new DynamoDBStreams({ ...config, credentials });
let cluster;

before(async () => {
  cluster = await Cluster.start({ partitions: DEFAULT_PARTITIONS });
  await cluster.waitUntilHealthy();
  const balancer = createServer((client) => {
    const [host, port] = cluster.nodes.find(({ isRunning }) => isRunning).address.split(":");
    const node = connect(port, host).unref().on("error", () => client.destroy());
    client.unref().on("error", () => node.destroy()).pipe(node).pipe(client);
  });
  await once(balancer.listen(PORT, "127.0.0.1").unref(), "listening");
});
afterEach(async () => {
  if (!cluster.nodes[0].isRunning) await cluster.nodes[0].start();
  await cluster.waitUntilHealthy();
});
after(() => cluster?.stop());

async function createTable(TableName) {
  const { TableDescription } = await db.createTable({
    TableName,
    BillingMode: "PAY_PER_REQUEST",
    KeySchema: [{ AttributeName: "id", KeyType: "HASH" }],
    AttributeDefinitions: [{ AttributeName: "id", AttributeType: "S" }],
    StreamSpecification: { StreamEnabled: true, StreamViewType: "NEW_IMAGE" },
  });
  return TableDescription.LatestStreamArn;
}

async function setRollover(table, duration) {
  const body = JSON.stringify({ stream_rollover: duration });
  const request = { method: "PATCH", body, headers: { "content-type": "application/json" } };
  assert.ok((await fetch(`${config.endpoint}/v1/tables/${table}`, request)).ok);
}

const listShards = async (StreamArn) => (await streams.describeStream({ StreamArn })).StreamDescription.Shards;

/** The manual's setting for consumers that do not follow child shards. */
const LONGEST_ROLLOVER = "1d";

/** Closes the first shard without waiting for a day. Returns the id of the open shard. */
async function rollOver(table, arn) {
  await setRollover(table, "2s");
  await until("the first shard closes", async () => (await listShards(arn)).length > 1);
  await setRollover(table, LONGEST_ROLLOVER);
  return (await listShards(arn)).at(-1).ShardId;
}

const IDS = Array.from({ length: 100 }, (_, index) => `${index}`.padStart(2, "0"));
const idOf = (record) => record.dynamodb.Keys.id.S;

/** Writes items, and kills the node that serves the clients halfway through all ids. */
async function write(TableName, ids) {
  for (const id of ids) {
    if (id === "50") await cluster.nodes[0].kill();
    await db.putItem({ TableName, Item: { id: { S: id } } });
  }
}

async function expectAllIds(received) {
  await until("all records arrive", () => received.length >= IDS.length);
  assert.deepEqual(received.toSorted(), IDS);
}

test("dynamodb-streams-readable reads one shard, and needs the id of its child", async (t) => {
  const [received, arn] = [[], await createTable("readable")];
  await setRollover("readable", LONGEST_ROLLOVER);
  const start = (options) => {
    const readable = readStream(streams, arn, options);
    t.after(() => readable.close());
    return readable.on("data", (records) => received.push(...records.map(idOf)));
  };
  const first = start({});
  await write("readable", IDS.slice(0, 80));
  await until("the first shard is read", () => received.length === 80);

  const shardId = await rollOver("readable", arn);
  await write("readable", IDS.slice(80));
  await until("the consumer stops", () => first.readableEnded);
  assert.equal(received.length, 80);
  start({ shardId });
  await expectAllIds(received);
});

test("serverless-offline-dynamodb-streams resumes from its checkpoint, also after a rollover", async (t) => {
  const arn = await createTable("offline");
  await setRollover("offline", LONGEST_ROLLOVER);
  const received = [];
  const handler = { setEvent: ({ Records }) => received.push(...Records.map(idOf)), runHandler() {} };
  const options = { ...config, ...credentials, checkpointFile: join(tempDir, "checkpoints.json") };
  const start = async (startingPosition) => {
    const plugin = new OfflineStreams({ get: () => handler }, options);
    await plugin.create([{ functionKey: "f", dynamodbStreams: { tableName: "offline", startingPosition } }]);
    plugin.start();
    t.after(() => plugin.readables.forEach((readable) => readable.close()));
    return plugin;
  };
  const first = await start("TRIM_HORIZON");
  await write("offline", IDS.slice(0, 20));
  await until("the first records arrive", () => received.length === 20);
  first.stop();
  await write("offline", IDS.slice(20, 80));
  const second = await start("LATEST");
  await until("the first shard is read", () => received.length === 80);

  await rollOver("offline", arn);
  await write("offline", IDS.slice(80));
  await until("the consumer stops", () => second.readables.every((readable) => readable.readableEnded));
  assert.equal(received.length, 80);
  await start("TRIM_HORIZON");
  await expectAllIds(received);
});

test("tap-dynamodb reads the closed shards", async () => {
  const StreamArn = await createTable("tapped");
  await setRollover("tapped", "2s");

  const tap = async (files, ...args) => {
    for (const [name, content] of Object.entries(files)) {
      writeFileSync(join(tempDir, `${name}.json`), JSON.stringify(content));
      args.push(`--${name}`, join(tempDir, `${name}.json`));
    }
    const env = { PATH: process.env.PATH, AWS_ACCESS_KEY_ID: "any", AWS_SECRET_ACCESS_KEY: "any" };
    return (await promisify(execFile)("tap-dynamodb", args, { env })).stdout;
  };
  const account = { account_id: "0", external_id: "0", role_name: "none", region_name: config.region };
  const files = { config: { ...account, use_local_dynamo: true } };
  const stream = JSON.parse(await tap(files, "--discover")).streams.find(({ stream }) => stream === "tapped");
  Object.assign(stream.metadata[0].metadata, { selected: true, "replication-method": "LOG_BASED" });
  files.catalog = { streams: [stream] };
  const sync = async () => {
    const messages = (await tap(files)).trim().split("\n").map((line) => JSON.parse(line));
    files.state = messages.findLast(({ type }) => type === "STATE").value;
    return messages.filter(({ type }) => type === "RECORD").map(({ record }) => record.id);
  };
  assert.deepEqual(await sync(), []);

  await write("tapped", IDS);
  const shardCount = async () => (await listShards(StreamArn)).length;
  const count = await shardCount();
  await until("the last shard closes", async () => (await shardCount()) > count);
  await expectAllIds(await sync());
  assert.deepEqual(await sync(), []);
});

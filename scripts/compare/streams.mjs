// Measures DynamoDB streams: the cost per write and when idle, the delay of a record, and the read rate of one shard.

import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { eventually } from "../../tests/common/processes.mjs";
import { DUMMY_CREDENTIALS, TABLE, item, signedSender } from "./dynamodb.mjs";
import { compare, measure, usage } from "./measure.mjs";
import { startDefaultNodes, startKinfold } from "./systems.mjs";

const LATENCY_SAMPLES = 50;
const POLL_INTERVAL_MS = 10;
const IDLE_STREAMS = Number(process.env.STREAMS ?? 500);
/** The time that a cluster gets to become idle, and the duration of the measurement that follows. */
const IDLE_PHASE = { settleMs: 10_000, measureMs: 15_000 };
const CONCURRENT_CREATIONS = 4;
const IDLE_LATENCY_SAMPLES = 5;

/** Compares a table with a stream to one with only a history, which holds the stream's records. */
export async function compareStreams(program) {
  const { members, urls, api } = await startKinfold(program);
  const call = async (operation, request, url = urls[0]) =>
    JSON.parse(await signedSender(url, DUMMY_CREDENTIALS, operation, request)());
  await call("CreateTable", { ...TABLE, TableName: "history" });
  await api("PATCH", "tables/history", '{"history":"1d"}');
  const StreamSpecification = { StreamEnabled: true, StreamViewType: "NEW_IMAGE" };
  const created = await call("CreateTable", { ...TABLE, TableName: "stream", StreamSpecification });
  const StreamArn = created.TableDescription.LatestStreamArn;
  const [{ ShardId }] = (await call("DescribeStream", { StreamArn })).StreamDescription.Shards;
  const seek = (ShardIteratorType) => call("GetShardIterator", { StreamArn, ShardId, ShardIteratorType });
  const read = async (position) => {
    const page = await call("GetRecords", position, urls[1]);
    position.ShardIterator = page.NextShardIterator;
    return page.Records.length;
  };
  let count = 0;
  const put = (TableName) => (key) =>
    call("PutItem", { TableName, Item: { ...item(key), n: { N: `${count++}` } } }, urls[count % urls.length]);

  await compare(["history", "stream"].map((name) => ({ name: `PutItem, ${name}`, members, request: put(name) })));

  const [oldest, startMs] = [await seek("TRIM_HORIZON"), performance.now()];
  let records = 0;
  for (let length; (length = await read(oldest)) > 0; ) records += length;
  console.log(`one shard: ${Math.round((1000 * records) / (performance.now() - startMs))} records/s`);

  const [latest, delaysMs] = [await seek("LATEST"), []];
  while (delaysMs.length < LATENCY_SAMPLES) {
    await put("stream")(`k${count}`);
    const writtenMs = performance.now();
    while ((await read(latest)) === 0) await sleep(POLL_INTERVAL_MS);
    delaysMs.push(Math.round(performance.now() - writtenMs));
  }
  delaysMs.sort((left, right) => left - right);
  console.log(`delay: median ${delaysMs[LATENCY_SAMPLES / 2]} ms, maximum ${delaysMs.at(-1)} ms`);
  const idle = await measure({ members, request: () => read({ ...latest }) }, {});
  console.log(`an idle poll: ${Math.round(idle.us)} µs of CPU time`);
}

/** Starts three nodes with `count` tables that have one item each. Returns the cluster and the stream ARNs by table. */
async function startWithTables(program, count, settings) {
  const [cluster, arns] = [await startDefaultNodes(program, {}), []];
  const call = async (operation, request, node = 0) =>
    JSON.parse(await signedSender(cluster.urls[node], DUMMY_CREDENTIALS, operation, request)());
  const create = async (TableName) => {
    const created = await eventually(TableName, () => call("CreateTable", { ...TABLE, TableName, ...settings }));
    await call("PutItem", { TableName, Item: item("first") });
    arns.push([TableName, created.TableDescription.LatestStreamArn]);
  };
  const names = Array.from({ length: count }, (_, number) => `table${number}`);
  while (names.length > 0) await Promise.all(names.splice(0, CONCURRENT_CREATIONS).map(create));
  return { cluster, call, arns };
}

/** Returns the longest time from a write to an idle stream until another node returns its record. */
async function maxDelayMs({ call, arns }) {
  let maxMs = 0;
  for (const [TableName, StreamArn] of arns.slice(-IDLE_LATENCY_SAMPLES)) {
    const [{ ShardId }] = (await call("DescribeStream", { StreamArn })).StreamDescription.Shards;
    const latest = await call("GetShardIterator", { StreamArn, ShardId, ShardIteratorType: "LATEST" });
    await call("PutItem", { TableName, Item: item(`${performance.now()}`) });
    const writtenMs = performance.now();
    while ((await call("GetRecords", latest, 1)).Records.length === 0) await sleep(POLL_INTERVAL_MS);
    maxMs = Math.max(maxMs, performance.now() - writtenMs);
  }
  return Math.round(maxMs);
}

/** Compares a cluster that has many idle streams with one that has a single table. Both run at the same time. */
export async function compareIdleStreams(program) {
  const StreamSpecification = { StreamEnabled: true, StreamViewType: "NEW_IMAGE" };
  const baseline = await startWithTables(program, 1, {});
  const streams = await startWithTables(program, IDLE_STREAMS, { StreamSpecification });
  const clusters = [baseline.cluster, streams.cluster];
  const coresDuring = async (durationMs) => {
    const usedUs = () => clusters.map(({ nodes }) => usage(nodes.filter((node) => node.isRunning)).us);
    const before = usedUs();
    await sleep(durationMs);
    return usedUs().map((us, index) => (us - before[index]) / (1000 * durationMs));
  };
  const phases = {
    "after creation": () => {},
    "after a restart": async ({ nodes }) => {
      await Promise.all(nodes.map((node) => node.kill()));
      await Promise.all(nodes.map((node) => node.start()));
    },
    "with a node down": ({ nodes }) => nodes[2].kill(),
  };
  for (const [name, enter] of Object.entries(phases)) {
    await Promise.all(clusters.map(enter));
    console.log(`${name}:`);
    for (const [label, durationMs] of [["settling", IDLE_PHASE.settleMs], ["idle", IDLE_PHASE.measureMs]]) {
      const [without, cores] = await coresDuring(durationMs);
      console.log(
        `  ${label}: ${cores.toFixed(3)} cores with ${IDLE_STREAMS} streams,`,
        `${without.toFixed(3)} without (${(cores / without).toFixed(2)}×)`,
      );
    }
    console.log(`  maximum delay of a record: ${await maxDelayMs(streams)} ms`);
  }
  const lines = streams.cluster.nodes.flatMap(({ dataDir }) => readFileSync(`${dataDir}.log`, "utf8").split("\n"));
  console.log(`logged job failures: ${lines.filter((line) => line.includes("keeps failing")).length}`);
}

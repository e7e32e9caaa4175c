// Measures a DynamoDB stream: its cost per write, the delay of a record, and the read rate of one shard.

import { setTimeout as sleep } from "node:timers/promises";

import { DUMMY_CREDENTIALS, TABLE, item, signedSender } from "./dynamodb.mjs";
import { compare, measure } from "./measure.mjs";
import { startKinfold } from "./systems.mjs";

const LATENCY_SAMPLES = 50;
const POLL_INTERVAL_MS = 10;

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

// Compares the CPU time and disk writes of a put: eventual tables, strict tables, the DynamoDB API, etcd and Redis.
// Requests are spread over all nodes, as SDKs and load balancers send them.

import { eventually } from "../../tests/common/processes.mjs";
import { DUMMY_CREDENTIALS, TABLE, item, requestId, signedSender } from "./dynamodb.mjs";
import { roundRobin, send } from "./http.mjs";
import { VALUE, compare, measure } from "./measure.mjs";
import { findProgram, findRedis, startEtcd, startKinfold, startRedis } from "./systems.mjs";

/** The key count and skew of the Zipfian workload. The skew is YCSB's default. */
const ZIPFIAN_KEYS = 100_000;
const ZIPFIAN_EXPONENT = 0.99;
/** Deduplication records expire after ten minutes, so the last third of the default run includes their deletion. */
const LONG_RUN_MINUTES = Number(process.env.LONG_RUN_MINUTES ?? 15);
const LONG_RUN_INTERVALS = 6;

/** Returns a function that draws keys from a Zipfian distribution, by binary search in its cumulative weights. */
function zipfianKeys() {
  let total = 0;
  const cumulative = Float64Array.from(
    { length: ZIPFIAN_KEYS },
    (_, rank) => (total += (rank + 1) ** -ZIPFIAN_EXPONENT),
  );
  return () => {
    const target = Math.random() * total;
    let [low, high] = [0, ZIPFIAN_KEYS - 1];
    while (low < high) {
      const middle = (low + high) >> 1;
      [low, high] = cumulative[middle] < target ? [middle + 1, high] : [low, middle];
    }
    return `zipfian${low}`;
  };
}

/** @param {string} program The kinfold binary. */
export async function compareWrites(program) {
  const { members, urls, first, api } = await startKinfold(program);
  await api("PUT", "tables/eventual", "{}");
  await eventually("a DynamoDB table", signedSender(first, DUMMY_CREDENTIALS, "CreateTable", TABLE));
  const [nextUrl, invocationId] = [roundRobin(urls), requestId("amz-sdk-invocation-id")];
  const put = (table) => (key) => send("PUT", `${nextUrl()}/v1/tables/${table}/items/${key}`, VALUE);
  const putItem = (key) => signedSender(nextUrl(), DUMMY_CREDENTIALS, "PutItem", { Item: item(key) })(invocationId());
  const systems = [
    { name: "eventual table", members, put: put("eventual") },
    { name: "strict table", members, put: put("strict") },
    { name: "DynamoDB PutItem", members, put: putItem },
  ];
  for (const system of systems) await eventually(system.name, () => Promise.all(urls.map(() => system.put("ready"))));
  const [etcdProgram, redisProgram] = [findProgram("etcd"), findRedis()];
  if (redisProgram) systems.push(await startRedis(redisProgram));
  if (etcdProgram) {
    const etcd = await startEtcd(etcdProgram);
    const [nextEtcdUrl, value] = [roundRobin(etcd.urls), VALUE.toString("base64")];
    const put = (key) => send("POST", `${nextEtcdUrl()}/v3/kv/put`, JSON.stringify({ key: btoa(key), value }));
    systems.push({ ...etcd, put });
  }

  const workloadOf = (system, nextKey) => ({ ...system, request: () => system.put(nextKey()) });
  const run = async (title, selected, nextKey, concurrency) => {
    const workloads = selected.map((system) => workloadOf(system, nextKey));
    const diskBaseline = workloads.at(etcdProgram ? -1 : 0);
    console.log(`${title}. Disk writes are relative to ${diskBaseline.name}.`);
    await compare(workloads, { concurrency, diskBaseline, warmUpRequests: 0 });
  };
  let keyCount = 0;
  // The multiplication scatters consecutive keys over the key space.
  const newKey = () => `new${Math.imul(keyCount++, 0x9e3779b1) >>> 0}`;
  const zipfianKey = zipfianKeys();
  await run("New keys, 32 connections", systems, newKey, 32);
  await run("New keys, one connection", systems, newKey, 1);
  // Overwriting an item of an eventual table takes a read for its causal context, so it is not comparable.
  await run("Zipfian keys, 32 connections", systems.slice(1), zipfianKey, 32);

  if (LONG_RUN_MINUTES === 0) return;
  console.log(`Strict table, Zipfian keys, 32 connections, ${LONG_RUN_MINUTES} minutes`);
  const intervalMinutes = LONG_RUN_MINUTES / LONG_RUN_INTERVALS;
  for (let interval = 1; interval <= LONG_RUN_INTERVALS; interval++) {
    const options = { concurrency: 32, durationMs: intervalMinutes * 60_000 };
    const { us, bytes, perSecond, p99Ms } = await measure(workloadOf(systems[1], zipfianKey), options);
    const costs = `${us.toFixed(0)} µs, ${(bytes / 1000).toFixed(1)} kB`;
    console.log(
      `until minute ${interval * intervalMinutes}: ${costs}, ${perSecond.toFixed(0)}/s, p99 ${p99Ms.toFixed(1)} ms`,
    );
  }
}

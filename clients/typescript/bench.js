// Measures the CPU cost of a get with this client, undici and plain fetch. See clients/bench.

import { Pool } from "undici";

import { Client } from "./dist/index.js";

const CONCURRENCY = 100;
/** Number of sequential calls per worker. */
const CALLS = 40;
const ROUNDS = 7;
const PATH = "/v1/tables/profiles/items/cost";

/** Returns the CPU time per call, in microseconds. */
async function cpuPerCall(get) {
  const calls = async () => {
    for (let call = 0; call < CALLS; call++) await get();
  };
  const start = process.cpuUsage();
  await Promise.all(Array.from({ length: CONCURRENCY }, calls));
  const { user, system } = process.cpuUsage(start);
  return (user + system) / CONCURRENCY / CALLS;
}

const endpoints = process.env.KINFOLD_ENDPOINT.split(",");
const table = new Client(endpoints).table("profiles");
const pools = endpoints.map((endpoint) => new Pool(endpoint));
let next = 0;
const undiciGet = async () => {
  next = (next + 1) % pools.length;
  const { body } = await pools[next].request({ method: "GET", path: PATH });
  return body.json();
};

const fetchGet = async () => {
  next = (next + 1) % endpoints.length;
  return (await fetch(endpoints[next] + PATH)).json();
};

for (let round = 0; round <= ROUNDS; round++) {
  const costs = [
    await cpuPerCall(() => table.get("cost")),
    await cpuPerCall(undiciGet),
    await cpuPerCall(fetchGet),
  ];
  // The first round warms up the connections.
  if (round > 0) console.log(...costs);
}
process.exit();

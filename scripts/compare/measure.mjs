// Runs workloads in a closed loop, and measures the servers' CPU time and disk writes.

import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

/**
 * @typedef {object} Workload
 * @property {string} name
 * @property {{pid: number}[]} members The processes to measure.
 * @property {(key: string) => Promise<unknown>} request Sends one request. The key cycles through `KEYS`.
 * @property {boolean} [stallsWhenLoadEnds] Whether throughput excludes the wait for a round's last responses.
 */

export const KEYS = Array.from({ length: 3000 }, (_, number) => `k${number}`);
export const VALUE = Buffer.alloc(900, "v");
/** The result of a request that failed without ending the run. Its cost is charged to the successful requests. */
export const FAILED = Symbol("failed");
const CONCURRENCY = Number(process.env.AT_ONCE ?? 32);
const ROUNDS = Number(process.env.ROUNDS ?? 5);
const ROUND_MS = Number(process.env.ROUND_MS ?? 4000);
// The unit of CPU times in /proc (USER_HZ is 100).
const TICK_US = 10_000;
/** Processes are idle if they use at most this much CPU time in one interval, which allows for their timers. */
const IDLE = { intervalMs: 250, maxUs: 4 * TICK_US };
/** Ends the wait for processes that never become idle, such as debug builds. */
const MAX_DRAIN_INTERVALS = 40;

/** Returns a process and its running children, of which PostgreSQL has one per connection. */
function withChildren({ pid }) {
  const children = readFileSync(`/proc/${pid}/task/${pid}/children`, "utf8");
  return [pid, ...(children.match(/\d+/g) ?? [])];
}

/** Returns a file of a process, or undefined if that has just exited. Its parent then accounts for it. */
function readProcFile(pid, name) {
  try {
    return readFileSync(`/proc/${pid}/${name}`, "utf8");
  } catch (error) {
    if (!["ENOENT", "ESRCH"].includes(error.code)) throw error;
  }
}

/**
 * Returns the total CPU time and disk writes of the processes so far.
 * @param {Workload["members"]} members
 */
export function usage(members) {
  const total = { us: 0, bytes: 0 };
  for (const pid of members.flatMap(withChildren)) {
    const [stat, io] = [readProcFile(pid, "stat"), readProcFile(pid, "io")];
    if (!stat || !io) continue;
    const fields = stat.split(") ").pop().split(" ");
    // User and system time, of the process and of its finished children.
    total.us += fields.slice(11, 15).reduce((sum, ticks) => sum + Number(ticks), 0) * TICK_US;
    total.bytes += Number(/^write_bytes: (\d+)/m.exec(io)[1]);
  }
  return total;
}

/** Waits until the processes are idle. Module calls, for example, continue after their requests have timed out. */
export async function drain(members) {
  for (let interval = 0; interval < MAX_DRAIN_INTERVALS; interval++) {
    const before = usage(members);
    await sleep(IDLE.intervalMs);
    if (usage(members).us - before.us <= IDLE.maxUs) return;
  }
  console.error("the servers are still busy, which inflates the CPU time of the next workload");
}

/**
 * Runs a workload for `durationMs`, and for at least `minRequests` requests. Returns the cost per request.
 * @param {Workload} workload
 */
export async function measure(
  workload,
  { concurrency = CONCURRENCY, durationMs = ROUND_MS, minRequests = 0, settle = () => sleep(500) },
) {
  const [before, startMs] = [usage(workload.members), performance.now()];
  const latenciesMs = [];
  let count = 0;
  const work = async () => {
    for (let sentMs; (sentMs = performance.now()) < startMs + durationMs || count < minRequests;) {
      const result = await workload.request(KEYS[count++ % KEYS.length]);
      if (result !== FAILED) latenciesMs.push(performance.now() - sentMs);
    }
  };
  await Promise.all(Array.from({ length: concurrency }, work));
  const succeeded = latenciesMs.length;
  const endMs = workload.stallsWhenLoadEnds ? startMs + durationMs : performance.now();
  const perSecond = (succeeded * 1000) / (endMs - startMs);
  // Include the cost of deferred work.
  await settle(workload.members);
  const after = usage(workload.members);
  const p99Ms = Float32Array.from(latenciesMs).sort()[Math.floor(succeeded * 0.99)] ?? Infinity;
  const [us, bytes] = [(after.us - before.us) / succeeded, (after.bytes - before.bytes) / succeeded];
  return { us, bytes, perSecond, p99Ms, failed: count - succeeded };
}

/** @type {(numbers: number[]) => number} */
export const median = (numbers) => numbers.toSorted((one, other) => one - other)[numbers.length >> 1];

/**
 * Runs workloads in interleaved rounds, after one that warms up. Returns each workload's measurements by round.
 * @param {Workload[]} workloads
 */
export async function measureRounds(workloads, { rounds = ROUNDS, warmUpRequests = 0, ...options }) {
  const samples = workloads.map(() => []);
  for (let round = 0; round <= rounds; round++) {
    console.error(`${workloads[0].name}: round ${round} of ${rounds}`);
    for (const [index, workload] of workloads.entries()) {
      const measured = await measure(workload, { ...options, minRequests: round === 0 ? warmUpRequests : 0 });
      if (round > 0) samples[index].push(measured);
    }
  }
  return samples;
}

/**
 * Runs workloads in interleaved rounds, and prints their medians. Ratios are medians of the ratios within each round:
 * CPU time and latency relative to the first workload, and disk writes relative to `diskBaseline`.
 * @param {Workload[]} workloads
 * @param {{concurrency?: number, diskBaseline?: Workload, warmUpRequests?: number}} options
 */
export async function compare(
  workloads,
  { concurrency, diskBaseline = workloads[0], warmUpRequests = KEYS.length } = {},
) {
  const rounds = await measureRounds(workloads, { concurrency, warmUpRequests });
  const diskRounds = rounds[workloads.indexOf(diskBaseline)];
  const row = (samples) => {
    const value = (metric) => median(samples.map((it) => it[metric]));
    const ratio = (metric, baseline) => median(samples.map((it, round) => it[metric] / baseline[round][metric]));
    return {
      "CPU time, µs": Math.round(value("us")),
      "relative CPU time": Number(ratio("us", rounds[0]).toFixed(2)),
      "disk writes, kB": Number((value("bytes") / 1000).toFixed(1)),
      "relative disk writes": value("bytes") < 100 ? "" : Number(ratio("bytes", diskRounds).toFixed(2)),
      "requests/s": Math.round(value("perSecond")),
      "relative latency": Number((1 / ratio("perSecond", rounds[0])).toFixed(2)),
      "p99, ms": Number(value("p99Ms").toFixed(1)),
    };
  };
  console.table(Object.fromEntries(workloads.map(({ name }, index) => [name, row(rounds[index])])));
}

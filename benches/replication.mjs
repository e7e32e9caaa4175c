#!/usr/bin/env node
/**
 * Measures replication between two three-node clusters that are linked through a delay proxy.
 *
 *     benches/replication.mjs KINFOLD [--items 100000] [--consistency eventual|strict]
 *                             [--seconds 5] [--rounds 3] [--delay-ms 40]
 *
 * KINFOLD is the path of a release binary. An eventual table is replicated in both directions, and
 * a strict table to a standby. The run has three phases:
 *
 * 1. Measure the source's full write load without replication.
 * 2. Write at a third of that load, in interleaved unlinked and linked rounds. This gives the client
 *    latency, the lag and the bytes that cross the link.
 * 3. Pause the replication, write `--items` items, and resume. This gives the catch-up rate and the
 *    peak memory.
 *
 * Each site and its clients get half of the cores, so that the sites do not slow each other down.
 * The proxy runs on the destination's cores. Requires Linux and `taskset`.
 */
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { json } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import { parseArgs } from 'node:util';

import { Cluster, DEFAULT_PARTITIONS, WITH_REAL_CORES } from '../tests/common/cluster.mjs';
import { start, until } from '../tests/common/processes.mjs';

const VALUE_BYTES = 900;
/** Reads per second at the destination: enough for a p99, without being a load of their own. */
const DESTINATION_READ_RATE = 200;
/** Interval between the writes that measure lag. */
const PROBE_INTERVAL_MS = 40;
/** Stops a run that is stuck. Long enough to catch up on a million items. */
const WAIT_TIMEOUT_MS = 1_200_000;
const REPLICATION = 'v1/replications/peer';

const defaults = {
  items: '100000',
  consistency: 'eventual',
  seconds: '5',
  rounds: '3',
  'delay-ms': '40',
};
const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: Object.fromEntries(Object.keys(defaults).map((name) => [name, { type: 'string' }])),
});
const options = { ...defaults, ...values };
const [binary] = positionals;
if (!binary) {
  console.error('usage: benches/replication.mjs KINFOLD [OPTION...]; see the header of this file');
  process.exit(2);
}

const now = () => performance.now();
const quantile = (samples, q) =>
  [...samples].sort((a, b) => a - b)[Math.ceil(q * samples.length) - 1];
const processStatus = (pid, field) =>
  readFileSync(`/proc/${pid}/status`, 'utf8').match(`${field}:\\s*(\\S+)`)[1];

/** Splits the cores that this process may use into two lists for `taskset`. */
function splitCores() {
  const ranges = processStatus('self', 'Cpus_allowed_list').split(',');
  const cores = ranges.flatMap((range) => {
    const [first, last = first] = range.split('-').map(Number);
    return Array.from({ length: last - first + 1 }, (_, offset) => first + offset);
  });
  const half = Math.max(1, Math.floor(cores.length / 2));
  return [cores.slice(0, half).join(), cores.slice(-half).join()];
}

/** Bytes that have passed through all proxies, in both directions. */
let linkBytes = 0;

/** Starts a proxy that delays both directions without limiting bandwidth. Returns its URL. */
async function startProxy(url) {
  const delayed = (action) => setTimeout(action, Number(options['delay-ms']));
  const relay = (from, to) => {
    from.setNoDelay();
    from.on('data', (chunk) => {
      linkBytes += chunk.length;
      delayed(() => to.write(chunk));
    });
    from.on('close', () => delayed(() => to.end()));
    from.on('error', () => to.destroy());
  };
  const server = createServer((client) => {
    const upstream = connect(new URL(url).port, '127.0.0.1');
    relay(client, upstream);
    relay(upstream, client);
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  return `http://127.0.0.1:${server.address().port}`;
}

/** A three-node cluster. */
class Site {
  static async start(name, cores) {
    const command = [...WITH_REAL_CORES, 'taskset', '-c', cores, binary];
    const cluster = await Cluster.start({ command, partitions: DEFAULT_PARTITIONS });
    await cluster.waitUntilHealthy();
    const { nodes, urls } = cluster;
    const addresses = nodes.map(({ address }) => address);
    const proxies = await Promise.all(urls.map(startProxy));
    return Object.assign(new Site(), { name, addresses, cores, nodes, proxies });
  }

  async send(method, path, document) {
    const request = { method, headers: { 'content-type': 'application/json' } };
    const url = `http://${this.addresses[0]}/${path}`;
    const response = await fetch(url, { ...request, body: JSON.stringify(document) });
    const text = await response.text();
    if (!response.ok) throw new Error(`${method} ${url}: ${text}`);
    return text && JSON.parse(text);
  }

  /** Waits until a GET of the path succeeds on each of the nodes. */
  async waitFor(path, addresses = this.addresses) {
    for (const address of addresses) {
      await until(`${address} serves ${path}`, async () => {
        const response = await fetch(`http://${address}/${path}`).catch(() => null);
        await response?.arrayBuffer();
        return response?.ok;
      });
    }
  }

  async createTable(name) {
    const { consistency } = options;
    const retention = consistency === 'strict' ? 'history' : 'changes';
    await this.send('PUT', `v1/tables/${name}`, { consistency, [retention]: '1d' });
    await this.waitFor(`v1/tables/${name}`);
  }

  /** Runs `kinfold bench`, and returns its report. */
  async bench(table, flags) {
    const common = `--json --server ${this.addresses} --table ${table} --value-bytes ${VALUE_BYTES}`;
    const args = ['-c', this.cores, binary, 'bench', ...`${common} ${flags}`.split(' ')];
    const report = await json(start('taskset', args, { stdio: ['ignore', 'pipe', 'inherit'] }).stdout);
    const { failed, first_failure: reason } = report.total ?? {};
    if (failed) console.error(`warning: ${failed} requests to ${table} failed: ${reason}`);
    return report;
  }

  /** Waits until this site has applied all earlier writes of the other site. */
  async catchUp() {
    const startMs = now();
    const hasCaughtUp = async () => {
      const elapsedMs = now() - startMs;
      const { state, lag_ms: lagMs, error } = await this.send('GET', REPLICATION);
      if (state === 'failed') throw new Error(`the replication failed: ${error}`);
      return state === 'following' && lagMs < elapsedMs;
    };
    await until(`the ${this.name} has caught up`, hasCaughtUp, WAIT_TIMEOUT_MS);
  }

  /** Returns the resident memory of the largest node, in MB. */
  memoryMb() {
    return Math.max(...this.nodes.map(({ pid }) => processStatus(pid, 'VmRSS') * 1.024e-3));
  }
}

const [sourceCores, destinationCores] = splitCores();
execFileSync('taskset', ['-apc', destinationCores, String(process.pid)]);
const source = await Site.start('source', sourceCores);
const destination = await Site.start('destination', destinationCores);
const sites = [source, destination];
const pullers = options.consistency === 'strict' ? [destination] : [destination, source];

async function setPaused(paused) {
  for (const site of pullers) await site.send('PATCH', REPLICATION, { paused });
  // The nodes that run the replication learn of a pause a moment later.
  if (paused) await sleep(2000);
}

async function catchUpAll() {
  for (const site of pullers) await site.catchUp();
}

/**
 * Writes probe items for one round. Returns the time from each acknowledgement until that item and
 * all earlier ones are readable at the destination.
 */
async function measureLag(round) {
  const lagsMs = [];
  let arrivals = Promise.resolve();
  for (let index = 0, end = now() + options.seconds * 1000; now() < end; index += 1) {
    const path = `v1/tables/linked/items/probe-${round}-${index}`;
    await source.send('PUT', path, 'x'.repeat(VALUE_BYTES - 2));
    const acknowledged = now();
    arrivals = arrivals.then(async () => {
      await destination.waitFor(path, destination.addresses.slice(0, 1));
      lagsMs.push(now() - acknowledged);
    });
    await sleep(PROBE_INTERVAL_MS);
  }
  await arrivals;
  return lagsMs;
}

/** Writes at the source and reads at the destination. Returns both p99 latencies and the writes. */
async function runClients(table, rate) {
  const timing = `--warmup 0 --seconds ${options.seconds}`;
  const reads = `--workload get --keys 100 --no-load --rate ${DESTINATION_READ_RATE}`;
  const reports = await Promise.all([
    source.bench(table, `--workload put --connections 128 --rate ${rate} ${timing}`),
    destination.bench('local', `${reads} ${timing}`),
  ]);
  const p99 = ({ operations }) => Object.values(operations)[0].outcomes.ok.latency_us.p99 / 1000;
  return { p99Ms: reports.map(p99), writes: reports[0].total.answered };
}

const report = (label, result) => console.log(`${label.padEnd(24)}${result}`);
const times = (ratio) => `${ratio.toFixed(2)}×`;

async function measureSteadyState(rate) {
  const [rounds, lagsMs] = [[], []];
  let [bytes, writes] = [0, 0];
  for (let round = 0; round < options.rounds; round += 1) {
    await setPaused(true);
    const unlinked = await runClients('unlinked', rate);
    await setPaused(false);
    await catchUpAll();
    const bytesBefore = linkBytes;
    const linked = await runClients('linked', rate);
    // The probes poll on the destination's cores, which would count as latency due to replication.
    const [probed, lags] = await Promise.all([runClients('linked', rate), measureLag(round)]);
    await catchUpAll();
    bytes += linkBytes - bytesBefore;
    writes += linked.writes + probed.writes + lags.length;
    lagsMs.push(...lags);
    rounds.push([unlinked.p99Ms, linked.p99Ms]);
  }
  for (const [site, label] of ['source put p99', 'destination get p99'].entries()) {
    const ratios = rounds.map(([unlinked, linked]) => linked[site] / unlinked[site]);
    const details = rounds.map((pair) => pair.map((p99Ms) => p99Ms[site].toFixed(1)).join(' → '));
    report(label, `${times(quantile(ratios, 0.5))} unlinked (median of ${details.join(', ')} ms)`);
  }
  const [p50, p99] = [0.5, 0.99].map((q) => quantile(lagsMs, q).toFixed(0));
  report('lag', `p99 ${p99} ms, p50 ${p50} ms (${lagsMs.length} probes)`);
  report('link bytes per value', `${times(bytes / writes / VALUE_BYTES)} the value's size`);
}

async function measureCatchUp(rate) {
  await setPaused(true);
  await source.bench('linked', `--load-only --keys ${options.items} --connections 128`);
  const memory = sites.map((site) => [site.memoryMb()]);
  const sample = () => sites.forEach((site, index) => memory[index].push(site.memoryMb()));
  const [sampler, startMs] = [setInterval(sample, 100), now()];
  await setPaused(false);
  await destination.catchUp();
  clearInterval(sampler);
  const perSecond = Math.round((options.items * 1000) / (now() - startMs));
  report('catch-up', `${times(perSecond / rate)} the load (${options.items} items, ${perSecond}/s)`);
  for (const [index, samples] of memory.entries()) {
    const [before, peak] = [samples[0], Math.max(...samples)].map(Math.round);
    const details = `${before} → ${peak} MB on the largest node`;
    report(`${sites[index].name} memory`, `${times(peak / before)} during catch-up (${details})`);
  }
}

await source.createTable('unlinked');
await source.createTable('linked');
await destination.createTable('local');
await destination.bench('local', '--load-only --keys 100');
const closedLoop = `--workload put --connections 32 --seconds ${options.seconds}`;
const fullLoad = (await source.bench('unlinked', closedLoop)).total.per_second;
const rate = Math.ceil(fullLoad / 3);
report('load', `${rate} puts/s, a third of ${Math.round(fullLoad)} (${options.consistency} table)`);
for (const site of pullers) {
  const { proxies } = site === source ? destination : source;
  await site.send('PUT', REPLICATION, { from: proxies, tables: ['linked'] });
  await site.catchUp();
}
await measureSteadyState(rate);
await measureCatchUp(rate);
process.exit(0);

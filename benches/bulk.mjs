#!/usr/bin/env node
// Compares the cost of bulk work with PostgreSQL's. Both have three replicas, which all fsync.
//
//   cargo build --release --features jemalloc
//   benches/bulk.mjs target/release/kinfold [--rows 100000] [--bytes 100] [--nodes 3] [--rounds 3] [TEXT...]
//
// Runs the workloads whose names contain a TEXT, in interleaved rounds, and prints their medians. CPU time is that of
// the client and all servers, until the servers are idle again. Needs Linux, and `postgres` on the PATH.

import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";

import { send } from "../scripts/compare/http.mjs";
import { drain, median, usage } from "../scripts/compare/measure.mjs";
import { startPostgres } from "../scripts/compare/postgres.mjs";
import { findProgram, startDefaultNodes } from "../scripts/compare/systems.mjs";
import { tempDir } from "../tests/common/processes.mjs";

/**
 * One system's side of a workload. `prepare` is not measured, and its result goes to `run`.
 * @typedef {{prepare: () => Promise<any>, run: (prepared: any) => unknown}} Side
 */

const numberOption = (value) => ({ type: "string", default: String(value) });
const { values, positionals } = parseArgs({
  options: { rows: numberOption(100_000), bytes: numberOption(100), nodes: numberOption(3), rounds: numberOption(3) },
  allowPositionals: true,
});
const [ROWS, ROW_BYTES, NODES, ROUNDS] = [values.rows, values.bytes, values.nodes, values.rounds].map(Number);
const [binary = "target/release/kinfold", ...filters] = positionals;
const SETTINGS = { plain: {}, json: { reconciler: "json" }, strict: { consistency: "strict" } };
const PAGE_ROWS = 1_000;
const SMALL_TABLE_ROWS = 10;
/** How often a round lists the small table, which takes less than one tick of CPU time. */
const LISTINGS = 500;
/** The unit of CPU times in /proc. */
const TICK_US = 10_000;
/** How long a node can take to start deleting a dropped table's rows. */
const DROP_DELAY_MS = 1_000;

const cluster = await startDefaultNodes(resolve(binary), { count: NODES });
const postgres = await startPostgres(findProgram("postgres") ?? process.exit(2));
const [url] = cluster.urls;

let nameCount = 0;
const newName = () => `t${nameCount++}`;
const keyOf = (/** @type {number} */ index) => `k${String(index).padStart(9, "0")}`;
const execute = ([program, ...args]) => execFileSync(program, args, { cwd: tempDir, stdio: "pipe" });
const kinfold = (...args) => execute([resolve(binary), ...args, "--endpoint", cluster.urls.join()]);
const psql = (/** @type {string} */ command) => execute(postgres.client("psql", "--command", command));

/** Returns a function that calls `create` once for each argument. */
function memoized(create) {
  const results = new Map();
  return (argument) => results.getOrInsertComputed(argument, create);
}

/** Writes `count` rows as NDJSON and as PostgreSQL's text format, and returns the files' common prefix. */
const rowFiles = memoized((/** @type {number} */ count) => {
  const rows = Array.from({ length: count }, (_, index) => {
    const row = { id: keyOf(index), city: `city${index % 10}`, age: index % 90, note: "" };
    return JSON.stringify({ ...row, note: "".padEnd(ROW_BYTES - JSON.stringify(row).length, `note ${index} `) });
  });
  const prefix = join(tempDir, `rows-${count}`);
  writeFileSync(`${prefix}.ndjson`, rows.join("\n"));
  writeFileSync(`${prefix}.tsv`, rows.map((row, index) => `${keyOf(index)}\t${row}`).join("\n"));
  return prefix;
});

/** Each system's way to create a table of a kind, to load it, and to list it in pages. */
const SYSTEMS = {
  kinfold: {
    members: cluster.nodes,
    async create(/** @type {keyof SETTINGS} */ kind) {
      const name = newName();
      await send("PUT", `${url}/v1/tables/${name}`, JSON.stringify(SETTINGS[kind]));
      await cluster.waitUntilHealthy();
      return name;
    },
    load: (name, count) => kinfold("import", name, `${rowFiles(count)}.ndjson`, "--partition-key", "id"),
    async scan(name) {
      for (let cursor = ""; cursor !== undefined; ) {
        const page = String(await send("GET", `${url}/v1/tables/${name}/items?limit=${PAGE_ROWS}&cursor=${cursor}`));
        // Neither client parses the rows.
        cursor = /^"cursor":"([^"]+)"/.exec(page.slice(page.lastIndexOf('"cursor":')))?.[1];
      }
    },
  },
  postgres: {
    members: postgres.members,
    async create(/** @type {keyof SETTINGS} */ kind) {
      const name = newName();
      await postgres.sql(`CREATE TABLE ${name} (key text PRIMARY KEY, value ${kind === "json" ? "jsonb" : "text"})`);
      return name;
    },
    load: (name, count) => psql(`\\copy ${name} FROM '${rowFiles(count)}.tsv'`),
    async scan(name, count) {
      for (let first = 0; first < count; first += PAGE_ROWS) {
        await postgres.sql(`SELECT * FROM ${name} WHERE key >= '${keyOf(first)}' ORDER BY key LIMIT ${PAGE_ROWS}`);
      }
    },
  },
};

async function filledTable(system, kind, count) {
  const name = await system.create(kind);
  system.load(name, count);
  return name;
}

/** Returns a system's table of a kind with all rows, which workloads share and do not change. */
const sharedTables = memoized((system) => memoized((kind) => filledTable(system, kind, ROWS)));
const { kinfold: ours, postgres: theirs } = SYSTEMS;

/** @type {{name: string, count: number, sides: Side[]}[]} */
const workloads = [];
/** Adds a workload whose sides are built alike. Costs are divided by `count`. */
const addForBoth = (name, count, side) => workloads.push({ name, count, sides: [side(ours), side(theirs)] });
/** Adds a workload that runs a function on each system's shared table. */
function addOnSharedTable(name, kind, ...runs) {
  const sides = [ours, theirs].map((system, index) => ({ prepare: () => sharedTables(system)(kind), run: runs[index] }));
  workloads.push({ name, count: ROWS, sides });
}

for (const kind of Object.keys(SETTINGS)) {
  addForBoth(`import, ${kind}`, ROWS, (system) => ({
    prepare: () => rowFiles(ROWS) && system.create(kind),
    run: (name) => system.load(name, ROWS),
  }));
  addOnSharedTable(`scan, ${kind}`, kind, ours.scan, (name) => theirs.scan(name, ROWS));
}
for (const kind of ["plain", "strict"]) {
  const backUp = (system, command) => async () => {
    const [name, file] = [await filledTable(system, kind, ROWS), newName()];
    command(name, file);
    if (system === theirs) await postgres.sql(`DROP TABLE ${name}`);
    return { name, file };
  };
  const sides = [
    {
      prepare: backUp(ours, (name, file) => kinfold("backup", file, "--table", name)),
      run: ({ name, file }) => kinfold("restore", file, "--table", name, "--as", newName()),
    },
    {
      prepare: backUp(theirs, (name, file) => execute(postgres.client("pg_dump", "-Fc", "-t", name, "-f", file))),
      run: ({ file }) => execute(postgres.client("pg_restore", file)),
    },
  ];
  workloads.push({ name: `restore, ${kind}`, count: ROWS, sides });
}
addOnSharedTable(
  "export",
  "plain",
  (name) => kinfold("export", name, `${newName()}.ndjson`),
  (name) => psql(`\\copy ${name} TO '${newName()}.tsv'`),
);
addOnSharedTable(
  "table copy",
  "plain",
  (name) => kinfold("table", "copy", name, newName(), "--consistency", "strict"),
  (name, copy = newName()) =>
    psql(`CREATE TABLE ${copy} (LIKE ${name} INCLUDING ALL); INSERT INTO ${copy} SELECT * FROM ${name}`),
);
addForBoth("list ten items", LISTINGS, (system) => ({
  prepare: () => filledTable(system, "plain", SMALL_TABLE_ROWS),
  async run(name) {
    for (let listing = 0; listing < LISTINGS; listing++) await system.scan(name, SMALL_TABLE_ROWS);
  },
}));
addForBoth("drop a table", ROWS, (system) => ({
  prepare: () => filledTable(system, "plain", ROWS),
  async run(name) {
    if (system === theirs) await postgres.sql(`DROP TABLE ${name}`);
    else await send("DELETE", `${url}/v1/tables/${name}?confirm=${name}`);
    await sleep(DROP_DELAY_MS);
  },
}));

/** Returns the CPU time of this process and of the commands that it has run. The servers are still running. */
function clientUs() {
  const fields = readFileSync("/proc/self/stat", "utf8").split(") ").pop().split(" ");
  return fields.slice(11, 15).reduce((sum, ticks) => sum + Number(ticks), 0) * TICK_US;
}

/**
 * Returns the total cost of one run.
 * @param {Side} side
 */
async function measureOnce({ prepare, run }, { members }) {
  const prepared = await prepare();
  await drain(members);
  const [before, clientBefore] = [usage(members), clientUs()];
  await run(prepared);
  const client = clientUs() - clientBefore;
  await drain(members);
  const after = usage(members);
  return { us: client + after.us - before.us, bytes: after.bytes - before.bytes };
}

const results = {};
for (const { name, count, sides } of workloads) {
  if (filters.length > 0 && !filters.some((text) => name.includes(text))) continue;
  const rounds = [];
  for (let round = 0; round < ROUNDS; round++) {
    console.error(`${name}: round ${round + 1} of ${ROUNDS}`);
    rounds.push([await measureOnce(sides[0], ours), await measureOnce(sides[1], theirs)]);
  }
  const figure = (select) => Number(median(rounds.map(select)).toPrecision(3));
  results[name] = {
    "CPU time, µs": figure(([own]) => own.us / count),
    [`${postgres.name}, µs`]: figure(([, peer]) => peer.us / count),
    ratio: figure(([own, peer]) => own.us / peer.us),
    "disk writes, kB": figure(([own]) => own.bytes / count / 1000),
  };
}
console.table(results);
process.exit(0);

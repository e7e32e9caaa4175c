// Starts a temporary node for application tests in Node.js. See docs/clients.md.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { accessSync, constants } from "node:fs";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

import { Client } from "kinfold-client";

/** An in-memory file system for the node's data. */
const TMPFS = "/dev/shm";

/** How long to wait for a graceful shutdown. */
const SHUTDOWN_TIMEOUT_MS = 10_000;

export async function startNode({ tables, config, program } = {}) {
  const name = program ?? process.env.KINFOLD_BIN ?? (await packagedBinary()) ?? "kinfold";
  const file = config instanceof URL ? fileURLToPath(config) : config;
  const { nodes, stop } = await start(name, file ? ["--config", file] : tables ? ["--empty"] : []);
  const endpoints = nodes.map(({ endpoint }) => endpoint);
  const client = new Client(endpoints);
  const definitions = { ...(await client.tables()), ...adaptSettings(tables ?? {}) };
  const reset = async () => {
    const existing = await client.tables();
    for (const [table, settings] of Object.entries(existing)) {
      if (settings.deletion_protection) {
        await client.ensureTable(table, { deletion_protection: false });
      }
    }
    const names = Object.keys({ ...existing, ...definitions });
    await Promise.all(names.map((table) => client.dropTable(table)));
    const creations = Object.entries(definitions).map(([table, settings]) =>
      client.makeTable(table, settings),
    );
    await Promise.all(creations);
  };
  if (tables) await reset();
  return { endpoints, client, reset, stop };
}

/** Returns the binary of the `kinfold-server` package, or undefined if it is unavailable. */
async function packagedBinary() {
  try {
    return (await import("kinfold-server")).program;
  } catch {
    return undefined;
  }
}

/** Returns the table settings, reduced to one replica. */
function adaptSettings(tables) {
  const all = Object.entries(tables).map(([table, { n, r, w, ...settings }]) => {
    return [table, { ...settings, n: 1 }];
  });
  return Object.fromEntries(all);
}

/** Starts the binary and waits until it prints its endpoints. Throws if it exits instead. */
async function start(name, options) {
  const node = spawn(name, ["dev", "--nodes", "1", "--port-base", "0", "--json", ...options], {
    env: { ...process.env, ...(isWritable(TMPFS) ? { TMPDIR: TMPFS } : {}) },
    stdio: ["ignore", "pipe", "pipe"],
  });
  // On SIGTERM the node removes its data directory.
  const terminate = () => node.kill("SIGTERM");
  process.once("exit", terminate);
  let log = "";
  node.stderr.on("data", (data) => {
    log += data;
  });
  const exited = once(node, "close").catch((error) => {
    throw new Error(`binary ${name} not found: install kinfold-server or set KINFOLD_BIN`, {
      cause: error,
    });
  });
  const first = once(createInterface(node.stdout), "line").then(([line]) => line);
  const line = await Promise.race([first, exited.then(() => undefined)]);
  const stop = async () => {
    process.off("exit", terminate);
    terminate();
    const killTimer = setTimeout(() => node.kill("SIGKILL"), SHUTDOWN_TIMEOUT_MS);
    await exited;
    clearTimeout(killTimer);
  };
  // The counterexample of a rejected module takes the place of the endpoints.
  const { nodes } = JSON.parse(line ?? "{}");
  if (nodes) return { nodes, stop };
  await stop();
  throw new Error(`${name} failed to start:\n${log}${line ?? ""}`);
}

function isWritable(directory) {
  try {
    accessSync(directory, constants.W_OK);
    return true;
  } catch {
    return false;
  }
}

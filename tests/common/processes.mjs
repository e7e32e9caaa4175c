// Child processes, ports and polling for the JavaScript tests and benchmarks. The processes and
// their directories are removed on exit.

import { spawn } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

/** The default timeout of a wait, generous enough for a heavily loaded machine. */
export const TIMEOUT_MS = 120_000;
const POLL_INTERVAL_MS = 40;
/** A range below the ephemeral ports, so that a node's port is still free when it restarts. */
const PORTS = { from: 20_000, count: 12_000 };

export const tempDir = mkdtempSync(join(tmpdir(), "kinfold-js-"));
const children = [];
process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
  rmSync(tempDir, { recursive: true, force: true, maxRetries: 10 });
});
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => process.exit(1));

/** Starts a process that is killed on exit. */
export function start(program, args, options = { stdio: "ignore" }) {
  const child = spawn(program, args, options);
  children.push(child);
  return child;
}

/** Polls until `condition` returns a truthy value, and returns that value. An error ends the wait. */
export async function until(description, condition, timeoutMs = TIMEOUT_MS) {
  const deadline = Date.now() + timeoutMs;
  while (Date.now() < deadline) {
    const result = await condition();
    if (result) return result;
    await sleep(POLL_INTERVAL_MS);
  }
  throw new Error(`timed out after ${timeoutMs} ms waiting for: ${description}`);
}

/** Like `until`, but retries if `condition` rejects. A timeout has the last error as its cause. */
export function eventually(description, condition) {
  let cause;
  const recordError = (error) => {
    cause = error;
  };
  return until(description, () => condition().catch(recordError)).catch((timeout) => {
    throw Object.assign(timeout, { cause });
  });
}

/** Returns loopback addresses whose ports are currently free. They are not reserved. */
export async function freeAddresses(count) {
  const result = new Set();
  while (result.size < count) {
    const port = PORTS.from + Math.floor(Math.random() * PORTS.count);
    if (await isFree(port)) result.add(`127.0.0.1:${port}`);
  }
  return [...result];
}

function isFree(port) {
  return new Promise((resolve) => {
    const server = createServer();
    server.once("error", () => resolve(false));
    server.listen(port, "127.0.0.1", () => server.close(() => resolve(true)));
  });
}

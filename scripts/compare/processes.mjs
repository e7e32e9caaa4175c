// Starts the servers of a comparison, and removes them and their data on exit.

import { spawn } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

export const tempDir = mkdtempSync(join(tmpdir(), "kinfold-compared-"));
const children = [];
process.on("SIGINT", () => process.exit(130));
process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
  rmSync(tempDir, { recursive: true, force: true, maxRetries: 5 });
});

export function start(program, flags) {
  const child = spawn(program, flags, { stdio: "ignore" });
  children.push(child);
  return child;
}

/** Returns loopback addresses with currently unused ports. */
export async function freeAddresses(count) {
  const listen = () =>
    new Promise((resolve) => {
      const server = createServer().listen(0, "127.0.0.1", () => resolve(server));
    });
  const servers = await Promise.all(Array.from({ length: count }, listen));
  const addresses = servers.map((server) => `127.0.0.1:${server.address().port}`);
  await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))));
  return addresses;
}

/** Polls `probe` until it returns a truthy value, and returns that value. Throws after about a minute. */
export async function waitFor(description, probe) {
  for (let tries = 0; tries < 600; tries++) {
    const found = await probe().catch(() => undefined);
    if (found) return found;
    await sleep(100);
  }
  throw new Error(`timed out waiting for ${description}`);
}

// A multi-process test cluster whose nodes can be killed, paused and restarted.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, openSync, readFileSync } from "node:fs";
import { mkdir, mkdtemp, rm, symlink, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

const DEFAULT_BINARY = fileURLToPath(new URL("../../../target/debug/kinfold", import.meta.url));
const BINARY = process.env.KINFOLD_BIN ?? DEFAULT_BINARY;
/** Compiled modules, shared by all test nodes because compilation dominates their startup. */
const MODULE_CACHE = fileURLToPath(
  new URL("../../../target/tmp/kinfold/compiled", import.meta.url),
);
/** Timeout for waits, generous enough for a heavily loaded machine. */
const WAIT_TIMEOUT_MS = 120_000;

const running = new Set<ChildProcess>();
process.on("exit", () => {
  for (const node of running) node.kill("SIGKILL");
});
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => process.exit(1));

export class Node {
  readonly url: string;
  #process: ChildProcess | undefined;

  constructor(
    readonly name: string,
    readonly address: string,
    readonly directory: string,
  ) {
    this.url = `http://${address}`;
  }

  async start(): Promise<void> {
    const log = openSync(join(this.directory, `${this.name}.log`), "a");
    const node = spawn(BINARY, ["serve", "--config", `${this.name}.toml`], {
      cwd: this.directory,
      stdio: ["ignore", log, log],
    });
    running.add(node);
    this.#process = node;
    await eventually(`${this.name} is ready`, async () => {
      return hasExited(node) || (await fetch(`${this.url}/readyz`)).ok;
    });
    if (hasExited(node)) throw new Error(`${this.name} exited:\n${this.log()}`);
  }

  /** Kills the node with SIGKILL. */
  async kill(): Promise<void> {
    const node = this.#process;
    if (!node || !running.delete(node)) return;
    const exited = once(node, "exit");
    node.kill("SIGKILL");
    await exited;
  }

  /** Pauses the node with SIGSTOP. It still accepts connections but does not respond. */
  pause(): void {
    this.#process?.kill("SIGSTOP");
  }

  resume(): void {
    this.#process?.kill("SIGCONT");
  }

  log(): string {
    return readFileSync(join(this.directory, `${this.name}.log`), "utf8").slice(-2_000);
  }
}

function hasExited({ exitCode, signalCode }: ChildProcess): boolean {
  return exitCode !== null || signalCode !== null;
}

export class Cluster {
  constructor(
    readonly nodes: readonly Node[],
    readonly directory: string,
  ) {}

  get urls(): string[] {
    return this.nodes.map(({ url }) => url);
  }

  node(name: string): Node {
    const result = this.nodes.find((node) => node.name === name);
    if (!result) throw new Error(`there is no node ${name}`);
    return result;
  }

  async stop(): Promise<void> {
    await Promise.all(this.nodes.map((node) => node.kill()));
    await rm(this.directory, { recursive: true, force: true });
  }
}

/** Starts nodes named a, b and so on. `config` is appended to each node's config file. */
export async function startCluster(count: number, config: string): Promise<Cluster> {
  if (!existsSync(BINARY)) {
    throw new Error(`${BINARY} not found: build it or set KINFOLD_BIN`);
  }
  const directory = await mkdtemp(join(tmpdir(), "kinfold-typescript-"));
  const addresses = await freeAddresses(count);
  const nodes = addresses.map(
    (address, index) => new Node("abcdefgh".charAt(index), address, directory),
  );
  await mkdir(MODULE_CACHE, { recursive: true });
  for (const { name, address } of nodes) {
    await mkdir(join(directory, name));
    await symlink(MODULE_CACHE, join(directory, name, "compiled"));
    const seeds = JSON.stringify(count === 1 ? [] : addresses);
    const node = `[node]\nname = "${name}"\nlisten = "${address}"\ndata_dir = "${name}"\nseeds = ${seeds}\n`;
    // Few partitions make scans and strict tables cheaper.
    const text = `${node}\n${config}\n[cluster]\npartitions = 16\n`;
    await writeFile(join(directory, `${name}.toml`), text);
  }
  const cluster = new Cluster(nodes, directory);
  try {
    await Promise.all(nodes.map((node) => node.start()));
    await eventually("every node has its data", async () => {
      const responses = await Promise.all(cluster.urls.map((url) => fetch(`${url}/v1/cluster`)));
      const states = (await Promise.all(
        responses.map((response) => response.json()),
      )) as ClusterStatus[];
      return states.every((state) => isHealthy(state, count));
    });
  } catch (error) {
    await cluster.stop();
    throw error;
  }
  return cluster;
}

interface ClusterStatus {
  members: { status: string }[];
  under_replicated: number;
  /** Problems of strict tables, if there are such tables. */
  strict?: { says: string[] };
}

function isHealthy({ members, under_replicated, strict }: ClusterStatus, count: number): boolean {
  const up = members.filter(({ status }) => status === "up");
  return up.length === count && under_replicated === 0 && !strict?.says.length;
}

/** Formats table definitions as TOML. */
export function tables(definitions: Record<string, Record<string, unknown>>): string {
  return Object.entries(definitions)
    .map(([name, settings]) => {
      const lines = Object.entries(settings).map(([key, value]) => `${key} = ${toToml(value)}`);
      return [`[tables.${name}]`, ...lines, ""].join("\n");
    })
    .join("\n");
}

/** Formats a setting. Only objects have a different syntax in TOML and JSON. */
function toToml(value: unknown): string {
  if (typeof value !== "object" || value === null || Array.isArray(value))
    return JSON.stringify(value);
  const fields = Object.entries(value).map(([key, field]) => `${key} = ${toToml(field)}`);
  return `{${fields.join(", ")}}`;
}

/** Polls until `condition` holds, retrying after errors. */
export async function eventually(
  description: string,
  condition: () => Promise<boolean>,
): Promise<void> {
  const deadline = Date.now() + WAIT_TIMEOUT_MS;
  let reason: unknown;
  while (Date.now() < deadline) {
    try {
      if (await condition()) return;
    } catch (error) {
      reason = error;
    }
    await sleep(50);
  }
  throw new Error(`timed out waiting until ${description}`, { cause: reason });
}

/** A range below the ephemeral ports, so that a node's port is still free when it restarts. */
const PORTS = { from: 20_000, count: 12_000 };

export async function freeAddresses(count: number): Promise<string[]> {
  const result = new Set<string>();
  while (result.size < count) {
    const port = PORTS.from + Math.floor(Math.random() * PORTS.count);
    if (await isFree(port)) result.add(`127.0.0.1:${port}`);
  }
  return [...result];
}

function isFree(port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const server = createServer();
    server.once("error", () => resolve(false));
    server.listen(port, "127.0.0.1", () => server.close(() => resolve(true)));
  });
}

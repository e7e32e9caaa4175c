// Nodes of kinfold as processes of their own, which can be killed and started again.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, openSync, readFileSync } from "node:fs";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

const BUILT = fileURLToPath(new URL("../../../target/debug/kinfold", import.meta.url));
const PROGRAM = process.env.KINFOLD_BIN ?? BUILT;
/** Milliseconds for what takes a moment, also on a machine that is busy with something else. */
const PATIENCE_MS = 120_000;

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
    readonly folder: string,
  ) {
    this.url = `http://${address}`;
  }

  async start(): Promise<void> {
    const log = openSync(join(this.folder, `${this.name}.log`), "a");
    const node = spawn(PROGRAM, ["serve", "--config", `${this.name}.toml`], {
      cwd: this.folder,
      stdio: ["ignore", log, log],
    });
    running.add(node);
    this.#process = node;
    await eventually(`${this.name} is ready`, async () => {
      return hasEnded(node) || (await fetch(`${this.url}/readyz`)).ok;
    });
    if (hasEnded(node)) throw new Error(`${this.name} ended:\n${this.log()}`);
  }

  /** Ends the node without giving it time for anything. */
  async kill(): Promise<void> {
    const node = this.#process;
    if (!node || !running.delete(node)) return;
    const ended = once(node, "exit");
    node.kill("SIGKILL");
    await ended;
  }

  /** Has the node hang: it takes connections and says nothing. */
  pause(): void {
    this.#process?.kill("SIGSTOP");
  }

  resume(): void {
    this.#process?.kill("SIGCONT");
  }

  log(): string {
    return readFileSync(join(this.folder, `${this.name}.log`), "utf8").slice(-2_000);
  }
}

function hasEnded({ exitCode, signalCode }: ChildProcess): boolean {
  return exitCode !== null || signalCode !== null;
}

export class Cluster {
  constructor(
    readonly nodes: readonly Node[],
    readonly folder: string,
  ) {}

  get urls(): string[] {
    return this.nodes.map(({ url }) => url);
  }

  node(name: string): Node {
    const found = this.nodes.find((node) => node.name === name);
    if (!found) throw new Error(`there is no node ${name}`);
    return found;
  }

  async stop(): Promise<void> {
    await Promise.all(this.nodes.map((node) => node.kill()));
    await rm(this.folder, { recursive: true, force: true });
  }
}

/** Starts nodes called a, b and so on. `config` is what their files say besides who they are. */
export async function startCluster(count: number, config: string): Promise<Cluster> {
  if (!existsSync(PROGRAM)) {
    throw new Error(`there is no ${PROGRAM}: build it, or say in KINFOLD_BIN where it is`);
  }
  const folder = await mkdtemp(join(tmpdir(), "kinfold-typescript-"));
  const addresses = await freeAddresses(count);
  const nodes = addresses.map((address, at) => new Node("abcdefgh".charAt(at), address, folder));
  for (const { name, address } of nodes) {
    const seeds = JSON.stringify(count === 1 ? [] : addresses);
    const node = `[node]\nname = "${name}"\nlisten = "${address}"\ndata_dir = "${name}"\nseeds = ${seeds}\n`;
    await writeFile(join(folder, `${name}.toml`), `${node}\n${config}`);
  }
  const cluster = new Cluster(nodes, folder);
  try {
    await Promise.all(nodes.map((node) => node.start()));
    await eventually("every node has its data", async () => {
      const answers = await Promise.all(cluster.urls.map((url) => fetch(`${url}/v1/cluster`)));
      const states = (await Promise.all(answers.map((answer) => answer.json()))) as State[];
      return states.every((state) => isWhole(state, count));
    });
  } catch (error) {
    await cluster.stop();
    throw error;
  }
  return cluster;
}

interface State {
  members: { status: string }[];
  under_replicated: number;
  /** Problems of strict tables, if there are such tables. */
  strict?: { says: string[] };
}

function isWhole({ members, under_replicated, strict }: State, count: number): boolean {
  const up = members.filter(({ status }) => status === "up");
  return up.length === count && under_replicated === 0 && !strict?.says.length;
}

/** Tables as a config file has them. */
export function tables(definitions: Record<string, Record<string, unknown>>): string {
  return Object.entries(definitions)
    .map(([name, settings]) => {
      const lines = Object.entries(settings).map(
        ([key, value]) => `${key} = ${JSON.stringify(value)}`,
      );
      return [`[tables.${name}]`, ...lines, ""].join("\n");
    })
    .join("\n");
}

/** Waits until it is so. What fails on the way is tried again. */
export async function eventually(what: string, isSo: () => Promise<boolean>): Promise<void> {
  const end = Date.now() + PATIENCE_MS;
  let reason: unknown;
  while (Date.now() < end) {
    try {
      if (await isSo()) return;
    } catch (error) {
      reason = error;
    }
    await sleep(50);
  }
  throw new Error(`it never came to be that ${what}`, { cause: reason });
}

/** Below the ports that systems give to outgoing connections, so that a node finds its own free when
 * it starts again. */
const PORTS = { from: 20_000, count: 12_000 };

export async function freeAddresses(count: number): Promise<string[]> {
  const found = new Set<string>();
  while (found.size < count) {
    const port = PORTS.from + Math.floor(Math.random() * PORTS.count);
    if (await isFree(port)) found.add(`127.0.0.1:${port}`);
  }
  return [...found];
}

function isFree(port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const server = createServer();
    server.once("error", () => resolve(false));
    server.listen(port, "127.0.0.1", () => server.close(() => resolve(true)));
  });
}

// A cluster of `kinfold serve` processes for the JavaScript tests and benchmarks. Its nodes can be
// killed, paused and restarted.

import { once } from "node:events";
import { existsSync, openSync, readFileSync } from "node:fs";
import { mkdir, mkdtemp, rm, symlink, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import { eventually, freeAddresses, start, tempDir } from "./processes.mjs";

export const ROOT = fileURLToPath(new URL("../../", import.meta.url));
export const KINFOLD = process.env.KINFOLD_BIN ?? join(ROOT, "target/debug/kinfold");
/** Compiled modules, shared by all nodes because compilation dominates their startup. */
const MODULE_CACHE = join(ROOT, "target/tmp/kinfold/compiled");
/** Few partitions make scans and strict tables cheaper. */
const TEST_PARTITIONS = 16;
/** The server's default partition count, for benchmarks. */
export const DEFAULT_PARTITIONS = 256;
/** A command prefix for benchmarks: the node sizes its threads and database files for this machine. */
export const WITH_REAL_CORES = ["env", "-u", "KINFOLD_TEST_MIN_CORES"];

class Node {
  #command;
  #process;
  #isStopping = false;

  constructor(name, address, directory, command) {
    this.name = name;
    this.address = address;
    this.url = `http://${address}`;
    this.dataDir = join(directory, name);
    this.#command = command;
  }

  get pid() {
    return this.#process.pid;
  }

  get isRunning() {
    return this.#process?.exitCode === null && this.#process.signalCode === null;
  }

  /** Starts the process, and waits until the node is ready. */
  async start() {
    const log = openSync(`${this.dataDir}.log`, "a");
    const [program, ...args] = [...this.#command, "serve", "--config", `${this.dataDir}.toml`];
    // Do not let the caller's environment variables configure the node.
    // It gets several threads and database files, as in production.
    const env = { PATH: process.env.PATH, KINFOLD_TEST_MIN_CORES: "6" };
    this.#isStopping = false;
    this.#process = start(program, args, { env, stdio: ["ignore", log, log] });
    this.#process.on("exit", (code, signal) => {
      if (!this.#isStopping) console.error(`${this.name} exited (${code ?? signal}):\n${this.log()}`);
    });
    await eventually(`${this.name} is ready`, async () => {
      return !this.isRunning || (await fetch(`${this.url}/readyz`)).ok;
    });
    if (!this.isRunning) throw new Error(`${this.name} failed to start`);
  }

  /** Sends the node a signal, and waits until it has exited. */
  async kill(signal = "SIGKILL") {
    if (!this.isRunning) return;
    this.#isStopping = true;
    this.#process.kill(signal);
    await once(this.#process, "exit");
  }

  /** Pauses the node with SIGSTOP. It still accepts connections but does not respond. */
  pause() {
    this.#process.kill("SIGSTOP");
  }

  resume() {
    this.#process.kill("SIGCONT");
  }

  log() {
    return readFileSync(`${this.dataDir}.log`, "utf8").slice(-2_000);
  }
}

export class Cluster {
  constructor(nodes, directory) {
    this.nodes = nodes;
    this.urls = nodes.map(({ url }) => url);
    this.directory = directory;
  }

  /**
   * Starts nodes named a, b and so on, and waits until they are ready. `config` is appended to each
   * node's config file. `command` is the binary, optionally after a wrapper such as `taskset`.
   * With a `Network`, the nodes reach each other only through it.
   */
  static async start({ count = 3, config = "", partitions = TEST_PARTITIONS, command, network }) {
    if (!command && !existsSync(KINFOLD)) {
      throw new Error(`${KINFOLD} not found: build it or set KINFOLD_BIN`);
    }
    const directory = await mkdtemp(join(tempDir, "cluster-"));
    const addresses = await freeAddresses(count);
    const nodes = addresses.map(
      (address, index) => new Node("abcdefgh"[index], address, directory, command ?? [KINFOLD]),
    );
    await mkdir(MODULE_CACHE, { recursive: true });
    const advertised = await Promise.all(nodes.map((node) => network?.add(node) ?? node.address));
    for (const [index, { name, address, dataDir }] of nodes.entries()) {
      await mkdir(dataDir);
      await symlink(MODULE_CACHE, join(dataDir, "compiled"));
      const seeds = JSON.stringify(advertised);
      const node = `name = "${name}"\nlisten = "${address}"\ndata_dir = "${dataDir}"\nseeds = ${seeds}`;
      const text = `[cluster]\npartitions = ${partitions}\n[node]\n${node}\nadvertise = "${advertised[index]}"\n${config}`;
      await writeFile(`${dataDir}.toml`, text);
    }
    const cluster = new Cluster(nodes, directory);
    await cluster.#stopOnError(nodes.map((node) => node.start()));
    return cluster;
  }

  node(name) {
    const result = this.nodes.find((node) => node.name === name);
    if (!result) throw new Error(`there is no node ${name}`);
    return result;
  }

  /** Waits until all nodes are up, rebalancing is complete and every table is fully replicated. */
  async waitUntilHealthy(headers = {}) {
    const isHealthy = async (url) => {
      const state = await (await fetch(`${url}/v1/cluster`, { headers })).json();
      return (
        state.members.length === this.nodes.length &&
        state.members.every(({ up, status }) => up && status === "up") &&
        state.layout_read === state.layout_version &&
        state.under_replicated === 0 &&
        !state.strict?.says.length
      );
    };
    const allHealthy = async () => (await Promise.all(this.urls.map(isHealthy))).every(Boolean);
    await this.#stopOnError([eventually("the cluster is healthy", allHealthy)]);
  }

  async stop() {
    await Promise.all(this.nodes.map((node) => node.kill()));
    await rm(this.directory, { recursive: true, force: true });
  }

  /** Awaits the promises. If one rejects, stops the nodes, which would keep a test from exiting. */
  async #stopOnError(promises) {
    try {
      await Promise.all(promises);
    } catch (error) {
      await this.stop();
      throw error;
    }
  }
}

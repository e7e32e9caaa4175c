/**
 * Starts test clusters as real processes on free local ports.
 */
import { spawn, spawnSync } from 'node:child_process';
import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { serve } from './serve.js';

export const ROOT = fileURLToPath(new URL('../../', import.meta.url));
export const KINFOLD = process.env.KINFOLD_BIN ?? join(ROOT, 'target/debug/kinfold');
/** Compiled modules, shared by all test nodes because compilation dominates their startup. */
const MODULE_CACHE = join(ROOT, 'target/tmp/kinfold/compiled');
/** The timeout for every wait, generous enough for a heavily loaded machine. */
export const TIMEOUT_MS = 120_000;

/** Polls until the condition returns a truthy value, and returns that value. */
export async function until(description, condition) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    const result = await condition();
    if (result) return result;
    if (Date.now() > deadline)
      throw new Error(`timed out after ${TIMEOUT_MS} ms waiting for: ${description}`);
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

/** Returns ports that are currently free. They are not reserved. */
export async function freePorts(count) {
  const servers = [];
  for (let index = 0; index < count; index += 1) {
    const server = createServer();
    await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve));
    servers.push(server);
  }
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))));
  return ports;
}

/** Runs a kinfold command and returns its standard output. */
export function run(...args) {
  const { status, stdout, stderr } = spawnSync(KINFOLD, args, { encoding: 'utf8', env: {} });
  if (status !== 0) throw new Error(`kinfold ${args.join(' ')}: ${stderr}`);
  return stdout.trim();
}

/**
 * Starts nodes `a`, `b` and so on. With `CONSOLE_SOURCES=1`, serves the console from the source
 * tree instead of the binary, so that edits need no rebuild.
 */
export async function start({ count = 3, access = '' } = {}) {
  const directory = mkdtempSync(join(tmpdir(), 'kinfold-console-'));
  const ports = await freePorts(count);
  const seeds = JSON.stringify(ports.map((port) => `127.0.0.1:${port}`));
  const nodes = [];
  const proxies = [];
  mkdirSync(MODULE_CACHE, { recursive: true });
  for (const [index, port] of ports.entries()) {
    const name = 'abcdefgh'[index];
    const config = join(directory, `${name}.toml`);
    const node = `[node]\nname = "${name}"\nlisten = "127.0.0.1:${port}"\nseeds = ${seeds}\n`;
    // Few partitions make scans and strict tables cheaper.
    writeFileSync(config, `[cluster]\npartitions = 16\n${node}data_dir = "${join(directory, name)}"\nlog = "warn"\n${access}`);
    mkdirSync(join(directory, name));
    symlinkSync(MODULE_CACHE, join(directory, name, 'compiled'));
    const child = spawn(KINFOLD, ['serve', '--config', config], {
      stdio: ['ignore', 'inherit', 'inherit'],
      env: {},
    });
    nodes.push({ name, process: child, url: `http://127.0.0.1:${port}` });
  }
  for (const node of nodes) {
    await until(`node ${node.name} is ready`, async () => {
      const response = await fetch(`${node.url}/readyz`).catch(() => null);
      return response?.ok;
    }).catch((error) => {
      // Running nodes would keep the test process from exiting.
      for (const started of nodes) started.process.kill('SIGKILL');
      throw error;
    });
    node.page = node.url;
    if (process.env.CONSOLE_SOURCES) {
      const proxy = await serve(node.url);
      proxies.push(proxy);
      node.page = `http://127.0.0.1:${proxy.address().port}`;
    }
  }
  const kill = (node) =>
    new Promise((resolve) => {
      if (node.process.exitCode !== null || node.process.signalCode !== null) return resolve(null);
      node.process.on('exit', resolve);
      return node.process.kill('SIGKILL');
    });
  return {
    nodes,
    directory,
    kill,
    async stop() {
      await Promise.all(nodes.map(kill));
      for (const proxy of proxies) {
        proxy.closeAllConnections();
        proxy.close();
      }
      rmSync(directory, { recursive: true, force: true });
    },
  };
}

/** Sends a request directly to a node. Throws unless the status is 2xx or 300 (siblings). */
export async function send(node, method, path, body, headers = {}) {
  const isRaw = body === undefined || typeof body === 'string' || body instanceof Uint8Array;
  const response = await fetch(`${node.url}/${path}`, {
    method,
    body: isRaw ? body : JSON.stringify(body),
    headers: { 'Content-Type': 'application/json', ...headers },
  });
  if (!response.ok && response.status !== 300) {
    throw new Error(
      `${method} ${path}: ${response.status} ${(await response.text()).slice(0, 500)}`,
    );
  }
  return response;
}

/** Waits until all nodes are up, rebalancing is complete and no partition is under-replicated. */
export function waitUntilHealthy({ nodes }) {
  return until('the cluster is healthy', async () => {
    const states = await Promise.all(
      nodes.map(async (node) => (await send(node, 'GET', 'v1/cluster')).json()),
    );
    return states.every(
      (state) =>
        state.members.length === nodes.length &&
        state.members.every(({ up, status }) => up && status === 'up') &&
        state.layout_read === state.layout_version &&
        state.under_replicated === 0,
    );
  });
}

/**
 * Starts test clusters as real processes on free local ports.
 */
import { spawn, spawnSync } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { serve } from './serve.js';

export const ROOT = fileURLToPath(new URL('../../', import.meta.url));
export const KINFOLD = process.env.KINFOLD_BIN ?? join(ROOT, 'target/debug/kinfold');
/** The timeout for every wait, generous enough for a heavily loaded machine. */
export const PATIENCE_MS = 120_000;

/** Polls until the condition returns a truthy value, and returns that value. */
export async function until(what, isSo) {
  const end = Date.now() + PATIENCE_MS;
  for (;;) {
    const found = await isSo();
    if (found) return found;
    if (Date.now() > end) throw new Error(`timed out after ${PATIENCE_MS} ms waiting for: ${what}`);
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

/** Returns ports that are currently free. They are not reserved. */
export async function freePorts(count) {
  const servers = [];
  for (let at = 0; at < count; at += 1) {
    const server = createServer();
    await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve));
    servers.push(server);
  }
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))));
  return ports;
}

/** Runs a kinfold command and returns its standard output. */
export function run(...words) {
  const { status, stdout, stderr } = spawnSync(KINFOLD, words, { encoding: 'utf8', env: {} });
  if (status !== 0) throw new Error(`kinfold ${words.join(' ')}: ${stderr}`);
  return stdout.trim();
}

/**
 * Starts nodes `a`, `b` and so on. With `CONSOLE_SOURCES=1`, serves the console from the source
 * tree instead of the binary, so that edits need no rebuild.
 */
export async function start({ count = 3, access = '' } = {}) {
  const folder = mkdtempSync(join(tmpdir(), 'kinfold-console-'));
  const ports = await freePorts(count);
  const seeds = JSON.stringify(ports.map((port) => `127.0.0.1:${port}`));
  const nodes = [];
  const fronts = [];
  for (const [place, port] of ports.entries()) {
    const name = 'abcdefgh'[place];
    const config = join(folder, `${name}.toml`);
    const node = `[node]\nname = "${name}"\nlisten = "127.0.0.1:${port}"\nseeds = ${seeds}\n`;
    writeFileSync(config, `${node}data_dir = "${join(folder, name)}"\nlog = "warn"\n${access}`);
    const program = spawn(KINFOLD, ['serve', '--config', config], {
      stdio: ['ignore', 'inherit', 'inherit'],
      env: {},
    });
    nodes.push({ name, process: program, url: `http://127.0.0.1:${port}` });
  }
  for (const node of nodes) {
    await until(`node ${node.name} is ready`, async () => {
      const answer = await fetch(`${node.url}/readyz`).catch(() => null);
      return answer?.ok;
    });
    node.page = node.url;
    if (process.env.CONSOLE_SOURCES) {
      const front = await serve(node.url);
      fronts.push(front);
      node.page = `http://127.0.0.1:${front.address().port}`;
    }
  }
  const end = (node) =>
    new Promise((resolve) => {
      if (node.process.exitCode !== null || node.process.signalCode !== null) return resolve(null);
      node.process.on('exit', resolve);
      return node.process.kill('SIGKILL');
    });
  return {
    nodes,
    directory: folder,
    kill: end,
    async stop() {
      await Promise.all(nodes.map(end));
      for (const front of fronts) {
        front.closeAllConnections();
        front.close();
      }
      rmSync(folder, { recursive: true, force: true });
    },
  };
}

/** Sends a request directly to a node. Throws unless the status is 2xx or 300 (siblings). */
export async function send(node, method, path, body, headers = {}) {
  const text = body === undefined || typeof body === 'string' || body instanceof Uint8Array;
  const answer = await fetch(`${node.url}/${path}`, {
    method,
    body: text ? body : JSON.stringify(body),
    headers: { 'Content-Type': 'application/json', ...headers },
  });
  if (!answer.ok && answer.status !== 300) {
    throw new Error(`${method} ${path}: ${answer.status} ${(await answer.text()).slice(0, 500)}`);
  }
  return answer;
}

/** Waits until all nodes are up, rebalancing is complete and no partition is under-replicated. */
export function settled({ nodes }) {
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

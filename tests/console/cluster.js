/**
 * Test clusters that serve the console, and direct requests to their nodes.
 */
import { spawnSync } from 'node:child_process';
import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';
import { Cluster, KINFOLD } from '../common/cluster.mjs';
import { freeAddresses, tempDir } from '../common/processes.mjs';
import { serve } from './serve.js';

export { ROOT } from '../common/cluster.mjs';
export { TIMEOUT_MS, until } from '../common/processes.mjs';

/** Returns ports that are currently free. They are not reserved. */
export async function freePorts(count) {
  return (await freeAddresses(count)).map((address) => Number(address.split(':')[1]));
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
  const cluster = await Cluster.start({ count, config: access });
  for (const node of cluster.nodes) {
    node.page = node.url;
    if (process.env.CONSOLE_SOURCES) {
      const proxy = (await serve(node.url)).unref();
      node.page = `http://127.0.0.1:${proxy.address().port}`;
    }
  }
  return Object.assign(cluster, { kill: (node) => node.kill() });
}

/**
 * Starts a node that enforces access keys. The cluster also has `adminKey`, `asAdmin`, which is like
 * `send`, and `createKey`, which takes permissions.
 */
export async function startSecured() {
  const secret = join(mkdtempSync(join(tempDir, 'secret-')), 'kinfold.secret');
  run('access', 'init', secret);
  const access = `[access]\nsecret_file = "${secret}"\nmode = "enforce"\n`;
  const cluster = await start({ count: 1, access });
  const [node] = cluster.nodes;
  const allow = ['--allow', 'read,write,define,observe,grant:*'];
  const output = run('access', 'create', 'admin', ...allow, '--secret-file', secret, '--endpoint', node.url);
  const [adminKey] = /kf_\w+/u.exec(output);
  const asAdmin = (method, path, body) =>
    send(node, method, path, body, { Authorization: `Bearer ${adminKey}` });
  const createKey = async (...permissions) => {
    const response = await asAdmin('POST', 'v1/access/keys', { name: 'test', allow: permissions });
    return (await response.json()).key;
  };
  return Object.assign(cluster, { adminKey, asAdmin, createKey });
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

export const waitUntilHealthy = (cluster) => cluster.waitUntilHealthy();

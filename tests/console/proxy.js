/**
 * Runs the shipped Apache configuration in front of a node, with Debian's default compression.
 * `KINFOLD_PROXIES` is a directory with the unpacked Debian packages (see `.ci/run`).
 */
import { existsSync, globSync, mkdtempSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { ROOT } from '../common/cluster.mjs';
import { eventually, freeAddresses, start, tempDir } from '../common/processes.mjs';

const PACKAGES = process.env.KINFOLD_PROXIES ?? '/';
const APACHE = join(PACKAGES, 'usr/sbin/apache2');
const MODULES = 'mpm_event authz_core proxy proxy_http filter deflate env setenvif'.split(' ');

export const hasProxy = existsSync(APACHE);

/**
 * Starts the proxy, and returns its base URL and a function that stops it.
 * @param {{ address: string }} node
 * @returns {Promise<{ url: string, stop: () => void }>}
 */
export async function startProxy(node) {
  const [address] = await freeAddresses(1);
  const directory = mkdtempSync(join(tempDir, 'apache-'));
  const recipe = readFileSync(join(ROOT, 'deploy/proxies/apache.conf'), 'utf8')
    .replace('10.0.0.1:8101', node.address)
    .replace('*:80', `*:${address.split(':')[1]}`);
  const library = join(PACKAGES, 'usr/lib/apache2/modules');
  const config = [
    ...MODULES.map((name) => `LoadModule ${name}_module "${library}/mod_${name}.so"`),
    `Listen ${address}\nServerName localhost\nUser www-data\nGroup www-data`,
    'PidFile pid\nDefaultRuntimeDir .\nErrorLog errors',
    `Include "${join(PACKAGES, 'etc/apache2/mods-available/deflate.conf')}"`,
    recipe,
  ];
  writeFileSync(join(directory, 'config'), config.join('\n'));
  const env = { LD_LIBRARY_PATH: globSync(join(PACKAGES, 'usr/lib/*-linux-gnu')).join(':') };
  // Use a new session, because Apache signals its whole process group when it stops.
  const options = { cwd: directory, env, stdio: 'inherit', detached: true };
  const apache = start(APACHE, ['-X', '-d', '.', '-f', 'config'], options);
  apache.unref();
  const url = `http://${address}`;
  await eventually('Apache is ready', async () => (await fetch(`${url}/readyz`)).ok);
  return { url, stop: () => apache.kill('SIGKILL') };
}

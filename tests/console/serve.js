/**
 * A development server that serves the console from the source tree and proxies all other requests
 * to a node, so that edits need no rebuild.
 *
 *     node tests/console/serve.js http://127.0.0.1:8101 9700
 */
import { readFile } from 'node:fs/promises';
import { createServer, request } from 'node:http';
import { extname } from 'node:path';
import { fileURLToPath } from 'node:url';

const FOLDER = new URL('../../src/api/console/', import.meta.url);
const RUST = new URL('../../src/api/console.rs', import.meta.url);
const TYPES = { '.html': 'text/html', '.js': 'text/javascript', '.css': 'text/css' };

/** Reads the Content Security Policy from the Rust source, so that it also applies here. */
async function policy() {
  const source = await readFile(RUST, 'utf8');
  const [, text = ''] = /POLICY[^"]*"([^"]*)"/u.exec(source) ?? [];
  return text.replace(/\\\n\s*/gu, '');
}

/**
 * @param {string} node the node's base URL
 * @param {number} [port]
 * @returns {Promise<import('node:http').Server>}
 */
export async function serve(node, port = 0) {
  const security = await policy();
  const server = createServer(async (asked, answer) => {
    const path = new URL(asked.url ?? '/', 'http://here').pathname;
    if (path === '/console' || path.startsWith('/console/')) {
      const name = path.split('/')[2] ?? 'index.html';
      try {
        const bytes = await readFile(new URL(name, FOLDER));
        const type = `${TYPES[extname(name)]}; charset=utf-8`;
        answer.writeHead(200, { 'Content-Type': type, 'Content-Security-Policy': security });
        answer.end(bytes);
      } catch {
        answer.writeHead(404).end();
      }
      return;
    }
    const { method, headers } = asked;
    const passed = request(new URL(asked.url ?? '/', node), { method, headers }, (got) => {
      answer.writeHead(got.statusCode ?? 502, got.headers);
      got.pipe(answer);
    });
    passed.on('error', () => answer.destroy());
    answer.on('close', () => passed.destroy());
    asked.pipe(passed);
  });
  await new Promise((resolve) => server.listen(port, '127.0.0.1', () => resolve(null)));
  return server;
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const [, , node = 'http://127.0.0.1:8101', port = '9700'] = process.argv;
  await serve(node, Number(port));
  console.log(`http://127.0.0.1:${port}/console (proxying to ${node})`);
}

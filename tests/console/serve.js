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

const CONSOLE_DIR = new URL('../../src/api/http/console/', import.meta.url);
const RUST_SOURCE = new URL('../../src/api/http/console.rs', import.meta.url);
const CONTENT_TYPES = { '.html': 'text/html', '.js': 'text/javascript', '.css': 'text/css' };

/** Reads the Content Security Policy from the Rust source, so that it also applies here. */
async function readPolicy() {
  const source = await readFile(RUST_SOURCE, 'utf8');
  const [, text = ''] = /POLICY[^"]*"([^"]*)"/u.exec(source) ?? [];
  return text.replace(/\\\n\s*/gu, '');
}

/**
 * @param {string} node the node's base URL
 * @param {number} [port]
 * @returns {Promise<import('node:http').Server>}
 */
export async function serve(node, port = 0) {
  const policy = await readPolicy();
  const server = createServer(async (incoming, response) => {
    const path = new URL(incoming.url ?? '/', 'http://here').pathname;
    if (path === '/console' || path.startsWith('/console/')) {
      const name = path.split('/')[2] ?? 'index.html';
      try {
        const bytes = await readFile(new URL(name, CONSOLE_DIR));
        const type = `${CONTENT_TYPES[extname(name)]}; charset=utf-8`;
        response.writeHead(200, { 'Content-Type': type, 'Content-Security-Policy': policy });
        response.end(bytes);
      } catch {
        response.writeHead(404).end();
      }
      return;
    }
    const { method, headers } = incoming;
    const upstream = request(
      new URL(incoming.url ?? '/', node),
      { method, headers },
      (upstreamResponse) => {
        response.writeHead(upstreamResponse.statusCode ?? 502, upstreamResponse.headers);
        upstreamResponse.pipe(response);
      },
    );
    upstream.on('error', () => response.destroy());
    response.on('close', () => upstream.destroy());
    incoming.pipe(upstream);
  });
  await new Promise((resolve) => server.listen(port, '127.0.0.1', () => resolve(null)));
  return server;
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const [, , node = 'http://127.0.0.1:8101', port = '9700'] = process.argv;
  await serve(node, Number(port));
  console.log(`http://127.0.0.1:${port}/console (proxying to ${node})`);
}

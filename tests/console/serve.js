/**
 * Serves the console from the folder of its sources, in front of a node that answers everything
 * else: to work on it without building the program each time.
 *
 *     node tests/console/serve.js http://127.0.0.1:8101 9700
 */
import { readFile } from 'node:fs/promises';
import { createServer, request } from 'node:http';
import { extname } from 'node:path';
import { fileURLToPath } from 'node:url';

const FOLDER = new URL('../../src/api/http/console/', import.meta.url);
const RUST = new URL('../../src/api/http/console.rs', import.meta.url);
const TYPES = { '.html': 'text/html', '.js': 'text/javascript', '.css': 'text/css' };

/** The policy as the program has it, so that what it forbids fails here, too. */
async function policy() {
  const source = await readFile(RUST, 'utf8');
  const [, text = ''] = /POLICY[^"]*"([^"]*)"/u.exec(source) ?? [];
  return text.replace(/\\\n\s*/gu, '');
}

/**
 * @param {string} node its address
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
  console.log(`http://127.0.0.1:${port}/console, with the data of ${node}`);
}

// Serves a CodeMirror editor whose text is a Yjs document in kinfold. Run from the repository root:
//
//   kinfold dev --origin http://127.0.0.1:8000 &
//   npm --prefix examples/yjs start
//
// KINFOLD_ENDPOINT overrides the `kinfold dev` endpoints, and PORT overrides the port.

import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { fileURLToPath } from "node:url";
import { build } from "esbuild";

const { PORT = 8000, KINFOLD_ENDPOINT } = process.env;
const nodes = KINFOLD_ENDPOINT?.split(",") ?? [1, 2, 3].map((n) => `http://127.0.0.1:810${n}`);
const origin = `http://127.0.0.1:${PORT}`;
const resolve = (path) => fileURLToPath(new URL(path, import.meta.url));

// The Origin header also checks that the cluster admits the editor's page.
const headers = { origin, "content-type": "application/json" };
const request = { method: "PUT", headers, body: '{"reconciler": "yjs"}' };
const problem = await fetch(`${nodes[0]}/v1/tables/docs`, request).then(
  async (response) => !response.ok && (await response.json()).detail,
  () => `${nodes[0]} is unreachable`,
);
if (problem) {
  console.error(`Cannot create the table docs: ${problem}\nRun: kinfold dev --origin ${origin}`);
  process.exit(1);
}

const define = { NODES: JSON.stringify(nodes) };
const bundle = await build({ entryPoints: [resolve("editor.js")], bundle: true, write: false, define });
const files = new Map([
  ["/", readFileSync(resolve("index.html"))],
  ["/editor.js", bundle.outputFiles[0].contents],
]);

createServer((request, response) => {
  const [path] = request.url.split("?");
  const type = path === "/" ? "text/html" : "text/javascript";
  response.writeHead(files.has(path) ? 200 : 404, { "content-type": type }).end(files.get(path));
}).listen(PORT, "127.0.0.1", () => console.log(`Open ${origin} in two windows.`));

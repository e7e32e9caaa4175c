// Serves the editor. Run from the repository root:
//
//   kinfold dev --origin http://127.0.0.1:8000 &
//   npm --prefix clients/typescript ci && node examples/editor/serve.mjs
//
// KINFOLD_ENDPOINT overrides the `kinfold dev` endpoints, and PORT overrides the port.

import { readFileSync } from "node:fs";
import { createServer } from "node:http";

const { PORT = 8000, KINFOLD_ENDPOINT } = process.env;
const nodes = KINFOLD_ENDPOINT ?? [8101, 8102, 8103].map((port) => `http://127.0.0.1:${port}`);
const read = (path) => readFileSync(new URL(path, import.meta.url));
const files = new Map([
  ["/", read("index.html")],
  ["/editor.js", read("editor.js")],
  ["/merge.js", read("merge.js")],
  ["/client.js", read("../../clients/typescript/dist/index.js")],
  ["/nodes.js", `export default ${JSON.stringify(nodes)};`],
]);

createServer((request, response) => {
  const [path] = request.url.split("?");
  const type = path === "/" ? "text/html" : "text/javascript";
  response.writeHead(files.has(path) ? 200 : 404, { "content-type": type }).end(files.get(path));
}).listen(PORT, "127.0.0.1", () => console.log(`Open http://127.0.0.1:${PORT} in two windows.`));

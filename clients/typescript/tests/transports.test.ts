// Tests that both transports behave alike, against real servers on the loopback interface.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer, type RequestListener, type Server } from "node:http";
import { type AddressInfo, connect } from "node:net";
import { createInterface } from "node:readline";
import { buffer } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { gzipSync } from "node:zlib";

import { build } from "esbuild";
import { Agent, type Dispatcher, getGlobalDispatcher, setGlobalDispatcher } from "undici";

import { KINFOLD } from "../../../tests/common/cluster.mjs";
import { start } from "../../../tests/common/processes.mjs";
import { Client } from "../src/index.js";
import { freeAddresses } from "./cluster.js";
import { TRANSPORTS } from "./transports.js";

const BUNDLE = new URL("../dist/index.js", import.meta.url);
const ITEM_HEADERS = { "content-type": "application/json", "kinfold-context": "c" };

/** Responds to any request with an item whose value is 1. */
const respond: RequestListener = (request, response) => {
  request.resume().on("end", () => response.writeHead(200, ITEM_HEADERS).end("1"));
};

/** Starts a server that runs until the test ends. */
async function serve(
  context: TestContext,
  listener?: RequestListener,
): Promise<{ server: Server; url: string }> {
  const server = createServer(listener);
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => {
    server.closeAllConnections();
    server.close();
  });
  return { server, url: `http://127.0.0.1:${(server.address() as AddressInfo).port}` };
}

/** Runs a module that has imported `Client`, with only the given environment. Returns its output
 * once it has exited by itself. */
async function run(program: string, env: Record<string, string> = {}): Promise<string> {
  const source = `import { Client } from "${BUNDLE}"; ${program}`;
  const args = ["--input-type=module", "--eval", source];
  const { stdout } = await promisify(execFile)(process.execPath, args, { env, timeout: 60_000 });
  return stdout.trim();
}

/** Replaces the global dispatcher until the test ends. */
function useDispatcher(context: TestContext, dispatcher: Dispatcher): void {
  const original = getGlobalDispatcher();
  setGlobalDispatcher(dispatcher);
  context.after(() => setGlobalDispatcher(original));
}

test("a call bypasses Node.js's fetch, but not a replacement of it", async (context) => {
  // Only `fetch` sends this header.
  const modes: unknown[] = [];
  const { url } = await serve(context, (request, response) => {
    modes.push(request.headers["sec-fetch-mode"]);
    respond(request, response);
  });
  await run(`await new Client("${url}").table("t").get("k");`);
  const table = new Client(url).table("t");
  await table.put("k", 1);
  const replacement = context.mock.method(globalThis, "fetch");
  await table.get("k");
  replacement.mock.restore();
  await table.get("k");
  assert.deepEqual(modes, [undefined, undefined, "cors", undefined]);
});

test("a replacement of fetch that precedes the import is used", async () => {
  const output = await run(`
    globalThis.fetch = async () => new Response("7", { headers: ${JSON.stringify(ITEM_HEADERS)} });
    const later = await import("${BUNDLE}?later");
    const client = new later.Client("${(await freeAddresses(1))[0]}");
    console.log((await client.table("t").get("k")).value);`);
  assert.equal(output, "7");
});

test("a bundle for browsers needs no module of Node.js", async () => {
  const entryPoints = [BUNDLE.pathname];
  const { metafile } = await build({ entryPoints, bundle: true, write: false, metafile: true });
  assert.equal(Object.keys(metafile.inputs).length, 1);
});

test("both transports verify certificates, and trust NODE_EXTRA_CA_CERTS", async (context) => {
  const args = ["dev", "--secure", "--json", "--port-base", "0"];
  const dev = start(KINFOLD, args, { stdio: ["ignore", "pipe", "ignore"] });
  // The cluster deletes its data before it exits.
  const exited = once(dev, "exit");
  context.after(() => dev.kill() && exited);
  const [line] = await once(createInterface(dev.stdout), "line");
  const { nodes, ca, key_file } = JSON.parse(line);
  const endpoints = nodes.map(({ endpoint }: { endpoint: string }) => endpoint);
  const key = JSON.stringify(await readFile(key_file, "utf8"));
  for (const { name, source } of TRANSPORTS) {
    const program = `
      const table = new Client("${endpoints}", { ...${source}, key: ${key} }).table("raw");
      try {
        await table.put("${name}", "x".repeat(1e6));
        console.log((await table.get("${name}")).value.length);
      } catch (error) {
        console.log(error.mayBeStored, error.message);
      }`;
    assert.equal(await run(program, { NODE_EXTRA_CA_CERTS: ca }), "1000000");
    assert.match(await run(program), /^false no node responded.*NODE_EXTRA_CA_CERTS/);
  }
});

for (const { name, options, source } of TRANSPORTS) {
  test(`${name}: bodies of any size arrive intact, in a buffer of their own`, async (context) => {
    let stored = Buffer.alloc(0);
    const { url } = await serve(context, async (request, response) => {
      if (request.method === "PUT") stored = await buffer(request);
      response.writeEarlyHints({ link: "</a>; rel=preload" });
      response.writeHead(200, { "kinfold-context": "c" }).end(stored);
    });
    const table = new Client(url, options).table<Uint8Array | string>("t");
    for (const size of [0, 100, 10_000, 1_000_000]) {
      const bytes = Uint8Array.from({ length: size }, (_, index) => index % 251);
      await table.put("k", bytes);
      const { value } = await table.get("k");
      assert.deepEqual(value, bytes);
      assert.equal((value as Uint8Array).buffer.byteLength, size);
    }
    await table.put("k", "ü🍏");
    assert.equal(stored.toString(), "ü🍏");
  });

  test(`${name}: a reverse proxy may add a prefix and compress`, async (context) => {
    const { url } = await serve(context, ({ url, headers }, response) => {
      const seen = [url, headers.authorization, headers["cache-control"], headers["user-agent"]];
      response.writeHead(200, { ...ITEM_HEADERS, "content-encoding": "gzip", etag: ["a", "b"] });
      response.end(gzipSync(JSON.stringify(seen)));
    });
    const client = new Client(`${url}/db/`, { ...options, key: "kf_a_b" });
    const { value, etag } = await client.table("t").get("a/ü", { r: 1 });
    const path = "/db/v1/tables/t/items/a%2F%C3%BC?r=1";
    assert.deepEqual([value, etag], [[path, "Bearer kf_a_b", "no-cache", "node"], "a, b"]);
  });

  test(`${name}: header values are trimmed or rejected`, async (context) => {
    const keys: unknown[] = [];
    const { url } = await serve(context, (request, response) => {
      keys.push(request.headers["idempotency-key"]);
      respond(request, response);
    });
    const table = new Client(url, options).table("t");
    await table.put("k", 1, { idempotencyKey: "mine\n" });
    for (const idempotencyKey of ["a\nb", "日本"]) {
      await assert.rejects(table.put("k", 1, { idempotencyKey }), TypeError);
    }
    assert.deepEqual(keys, ["mine"]);
  });

  test(`${name}: a raw request encodes its path, and returns Headers`, async (context) => {
    const { url } = await serve(context, (request, response) => response.end(request.url));
    const { headers, body } = await new Client(url, options).request("GET", "/a b");
    assert.ok(headers instanceof Headers);
    assert.equal(Buffer.from(body).toString(), "/a%20b");
  });

  test(`${name}: redirects are not followed`, async (context) => {
    let requestCount = 0;
    const other = await serve(context, (_, response) => response.end(`${requestCount++}`));
    const location = `${other.url}/`;
    const node = await serve(context, (_, response) => response.writeHead(307, { location }).end());
    const detail = `the endpoint redirects to ${location}: use that as the endpoint`;
    await assert.rejects(new Client(node.url, options).table("t").get("k"), { detail, table: "t" });
    assert.equal(requestCount, 0);
  });

  test(`${name}: a failed write reports whether it may be stored`, async (context) => {
    const reset = await serve(context, (request) => request.socket.destroy());
    const truncated = await serve(context, (request, response) => {
      response.writeHead(200, { ...ITEM_HEADERS, "content-length": 9 });
      response.write("1", () => request.socket.destroy());
    });
    const [closed] = await freeAddresses(1);
    const expectations = [
      [closed, false],
      [reset.url, true],
      [truncated.url, true],
    ] as const;
    await Promise.all(
      expectations.map(([url, mayBeStored]) =>
        assert.rejects(new Client(url, options).table("t").put("k", 1), {
          message: /^no node responded/,
          mayBeStored,
        }),
      ),
    );
  });

  test(`${name}: an abort closes a long poll`, { timeout: 60_000 }, async (context) => {
    const { server, url } = await serve(context);
    const controller = new AbortController();
    const feed = { cursor: "c", wait: "30s", signal: controller.signal };
    const call = new Client(url, options).table("t").changes(feed).next();
    const [, response] = await once(server, "request");
    const reason = new Error("enough");
    controller.abort(reason);
    await Promise.all([assert.rejects(call, reason), once(response, "close")]);
  });

  test(`${name}: a write that is aborted before it connects is never sent`, async (context) => {
    const methods: unknown[] = [];
    const { server, url } = await serve(context, (request, response) => {
      methods.push(request.method);
      respond(request, response);
    });
    const { port } = server.address() as AddressInfo;
    const controller = new AbortController();
    const agent = new Agent({
      // With one connection, the later read cannot overtake the write.
      connections: 1,
      connect(_, callback) {
        controller.abort();
        const socket = connect(port, "127.0.0.1", () => callback(null, socket));
      },
    });
    useDispatcher(context, agent);
    const table = new Client(url, options).table("t");
    await assert.rejects(table.put("k", 1, { signal: controller.signal }), { name: "AbortError" });
    await table.get("k");
    assert.deepEqual(methods, ["GET"]);
  });

  test(`${name}: a hung node and idle connections do not delay the exit`, async (context) => {
    const [hung, healthy] = [await serve(context, () => {}), await serve(context, respond)];
    // Only hedging can complete the read, and only the client can close the connections.
    healthy.server.keepAliveTimeout = 3_600_000;
    const output = await run(`
      const client = new Client("${hung.url},${healthy.url}", { ...${source}, timeoutMs: 3.6e6 });
      console.log((await client.table("t").get("k")).value);`);
    assert.equal(output, "1");
  });

  test(`${name}: the environment's proxy settings apply`, async (context) => {
    const { server, url } = await serve(context, respond);
    let proxied = 0;
    const proxy = await serve(context, (request, response) => {
      proxied++;
      respond(request, response);
    });
    proxy.server.on("connect", (_, socket) => {
      proxied++;
      socket.write("HTTP/1.1 200 OK\r\n\r\n");
      server.emit("connection", socket);
    });
    const usesProxy = async (env: Record<string, string>) => {
      proxied = 0;
      const program = `await new Client("${url}", ${source}).table("t").get("k");`;
      await run(program, { HTTP_PROXY: proxy.url, ...env });
      return proxied > 0;
    };
    assert.equal(await usesProxy({}), false);
    assert.equal(await usesProxy({ NODE_USE_ENV_PROXY: "1" }), true);
    assert.equal(await usesProxy({ NODE_USE_ENV_PROXY: "1", NO_PROXY: "127.0.0.1" }), false);
  });
}

// Tests connection isolation across threads and processes, and recovery after a suspend.

import assert from "node:assert/strict";
import { fork, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo, Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Worker } from "node:worker_threads";

import { Client } from "../src/index.js";
import { TRANSPORTS } from "./transports.js";

const BUNDLE = new URL("../dist/index.js", import.meta.url).href;

for (const { name, options, source } of TRANSPORTS) {
  test(`${name}: each thread and each process has connections of its own`, async () => {
    // The value of every item is the port that its request came from.
    const server = createServer((request, response) => {
      response.setHeader("content-type", "application/json");
      response.setHeader("kinfold-context", "c");
      response.end(`${request.socket.remotePort}`);
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    const directory = await mkdtemp(join(tmpdir(), "kinfold-workers-"));
    const program = join(directory, "asks.mjs");
    await writeFile(
      program,
      `import { parentPort } from "node:worker_threads";
    import { Client } from "${BUNDLE}";
    const { value } = await new Client("${url}", ${source}).table("t").get("k");
    if (parentPort) parentPort.postMessage(value); else process.send(value);`,
    );
    try {
      const parentPort = (await new Client(url, options).table("t").get("k")).value;
      const others = [...Array(3)].flatMap(() => [new Worker(program), fork(program)]);
      const messages = await Promise.all(others.map((other) => once(other, "message")));
      assert.equal(new Set([parentPort, ...messages.flatMap(([port]) => port)]).size, 7);
    } finally {
      server.closeAllConnections();
      server.close();
      await rm(directory, { recursive: true });
    }
  });

  test(`${name}: a resumed process recovers from closed connections and writes once`, async () => {
    const methods: string[] = [];
    const server = createServer((request, response) => {
      methods.push(`${request.method}`);
      response.setHeader("kinfold-context", "c");
      request.resume().on("end", () => response.end("1"));
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    const program = `import { Client } from "${BUNDLE}";
    const table = new Client("${url}", ${source}).table("t");
    process.on("message", async () => {
      await Promise.all(["a", "b", "c"].map((key) => table.put(key, 1)));
      process.send((await table.get("a")).exists);
    });`;
    const frozen = spawn(process.execPath, ["--input-type=module", "--eval", program], {
      stdio: ["ignore", "inherit", "inherit", "ipc"],
    });
    try {
      const expectSuccess = async () => {
        const message = await Promise.race([once(frozen, "message"), once(frozen, "exit")]);
        assert.deepEqual(message, [true, undefined]);
        assert.deepEqual(methods.splice(0), ["PUT", "PUT", "PUT", "GET"]);
      };
      frozen.send("call");
      await expectSuccess();
      frozen.kill("SIGSTOP");
      // Make the child receive the call before it learns that its connections are closed.
      frozen.send("call");
      server.closeIdleConnections();
      frozen.kill("SIGCONT");
      await expectSuccess();
    } finally {
      frozen.kill("SIGKILL");
      server.closeAllConnections();
      server.close();
    }
  });

  test(`${name}: a connection dropped silently during a suspend is retried quickly`, {
    timeout: 60_000,
  }, async (context) => {
    const dropped = new Set<unknown>();
    const keys: unknown[] = [];
    const server = createServer((request, response) => {
      if (request.method === "PUT") keys.push(request.headers["idempotency-key"]);
      if (dropped.has(request.socket)) return;
      response.setHeader("kinfold-context", "c");
      request.resume().on("end", () => response.end("1"));
    });
    const sockets = new Set<Socket>();
    server.on("connection", (socket) => sockets.add(socket));
    await once(server.listen(0, "127.0.0.1"), "listening");
    context.after(() => {
      for (const socket of sockets) socket.destroy();
      server.close();
    });
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    // The timeout exceeds the test's, so only suspend detection can trigger the retry.
    const table = new Client(url, { ...options, timeoutMs: 120_000 }).table("t");
    await table.get("a");
    // Wait for the connection to return to the pool.
    await sleep(100);
    for (const socket of sockets) dropped.add(socket);
    const later = Date.now() + 3_600_000;
    context.mock.method(Date, "now", () => later);
    await table.put("a", 1);
    assert.equal(new Set(keys).size, 1, "all attempts share one idempotency key");
  });
}

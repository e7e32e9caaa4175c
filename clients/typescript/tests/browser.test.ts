// Tests the built package in a browser, with cross-origin requests to a node.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { createServer, type IncomingMessage } from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import { text } from "node:stream/consumers";
import { test } from "node:test";

import { freeAddresses, startCluster, tables } from "./cluster.js";

const BUNDLE = new URL("../dist/index.js", import.meta.url);
const paths = (process.env.PATH ?? "")
  .split(delimiter)
  .map((directory) => join(directory, "chromium"));
const chromium = paths.find((path) => existsSync(path));
const skip = chromium ? false : "there is no chromium on PATH";

/** Returns a page that exercises the client and posts the result to its web server. */
const page = (endpoints: string[]) => `<!doctype html><script type="module">
  import { Client } from "/kinfold-client.js";
  const found = async () => {
    const lists = new Client(${JSON.stringify(endpoints)}).table("lists");
    const context = await lists.put("a/b ü", ["ann"]);
    const item = await lists.get("a/b ü");
    const value = await lists.update("a/b ü", (names) => [...names, "bob"]);
    const { etag, expires } = await lists.get("a/b ü");
    return { put: context === item.context, got: item.value, value, hasEtag: etag !== "" };
  };
  const body = JSON.stringify(await found().catch((error) => String(error)));
  await fetch("/found", { method: "POST", body });
</script>`;

test("a page reads and writes", { skip }, async () => {
  let report = (_: string) => {};
  const result = new Promise<string>((resolve) => {
    report = resolve;
  });
  let endpoints: string[] = [];
  const route = async (
    request: IncomingMessage,
  ): Promise<[type: string, body: string | Buffer]> => {
    if (request.url === "/kinfold-client.js") return ["text/javascript", await readFile(BUNDLE)];
    if (request.url === "/found") report(await text(request));
    return ["text/html; charset=utf-8", page(endpoints)];
  };
  const site = createServer(async (request, response) => {
    const [type, body] = await route(request);
    response.writeHead(200, { "content-type": type }).end(body);
  });
  await once(site.listen(0, "127.0.0.1"), "listening");
  const origin = `http://127.0.0.1:${(site.address() as AddressInfo).port}`;
  const config = `[access]\norigins = ["${origin}"]\n\n${tables({ lists: { n: 1 } })}`;
  const cluster = await startCluster(1, config);
  const profile = await mkdtemp(join(tmpdir(), "kinfold-chromium-"));
  let browser: ChildProcess | undefined;
  try {
    // The first endpoint is unreachable, to exercise failover.
    endpoints = [...(await freeAddresses(1)), ...cluster.urls];
    browser = browse(`${origin}/`, profile);
    const exited = once(browser, "exit").then(() => '"chromium ended before the page did"');
    assert.deepEqual(JSON.parse(await Promise.race([result, exited])), {
      put: true,
      got: ["ann"],
      value: ["ann", "bob"],
      hasEtag: true,
    });
  } finally {
    if (browser && browser.exitCode === null) {
      const exited = once(browser, "exit");
      browser.kill("SIGKILL");
      await exited;
    }
    site.closeAllConnections();
    site.close();
    await cluster.stop();
    await rm(profile, { recursive: true, force: true, maxRetries: 10 });
  }
});

function browse(url: string, profile: string): ChildProcess {
  const flags = [
    "--headless",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    `--user-data-dir=${profile}`,
    // Prevent all network access outside this machine.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    // Chromium's sandbox does not work as root.
    ...(process.getuid?.() === 0 ? ["--no-sandbox"] : []),
  ];
  const browser = spawn(chromium ?? "", [...flags, url], { stdio: "ignore" });
  process.once("exit", () => browser.kill("SIGKILL"));
  return browser;
}

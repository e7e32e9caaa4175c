// Tests `kinfold-client/testing`. See docs/clients.md.

import assert from "node:assert/strict";
import { mkdtempDisposableSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

process.env.KINFOLD_BIN ??= fileURLToPath(
  new URL("../../../target/debug/kinfold", import.meta.url),
);

test("a node for tests has empty tables after a reset", async () => {
  const { startNode } = await import("../testing.js");
  const node = await startNode({ tables: { carts: { reconciler: "or-cart" } } });
  try {
    assert.deepEqual(Object.keys(await node.client.tables()), ["carts"]);
    const carts = node.client.cart("carts");
    assert.deepEqual(await carts.add("ada", "apple", 2), { apple: 2 });
    await node.client.makeTable("more");
    await node.reset();
    assert.deepEqual(await carts.get("ada"), {});
    assert.deepEqual(Object.keys(await node.client.tables()), ["carts"]);
  } finally {
    await node.stop();
  }
});

test("a node for tests has the tables and modules of a file", async () => {
  const { startNode } = await import("../testing.js");
  using directory = mkdtempDisposableSync(join(tmpdir(), "kinfold-"));
  const config = join(directory.path, "tables.toml");
  const writeConfig = (module: string) => {
    const path = join(import.meta.dirname, `../../../reconcilers/prebuilt/${module}.wasm`);
    const table = '{ reconciler = "mine", w = 3, deletion_protection = true }';
    writeFileSync(config, `reconcilers.mine.path = "${path}"\ntables.bags = ${table}\n`);
  };
  writeConfig("cart-union");
  const node = await startNode({ config });
  try {
    const bags = node.client.table("bags");
    for (const fruit of ["fig", "nut"]) await bags.put("ann", { [fruit]: 1 });
    assert.deepEqual((await bags.get("ann")).value, { fig: 1, nut: 1 });
    await node.reset();
    assert.equal((await bags.get("ann")).value, undefined);
    assert.deepEqual(Object.keys(await node.client.tables()), ["bags"]);
  } finally {
    await node.stop();
  }
  writeConfig("test/mistakes/sum");
  await assert.rejects(startNode({ config }), /idempotent/);
});

test("a missing binary error mentions KINFOLD_BIN", async () => {
  const { startNode } = await import("../testing.js");
  await assert.rejects(startNode({ program: "no-such-kinfold" }), /KINFOLD_BIN/);
});

// Tests `kinfold-client/testing`. See docs/clients.md.

import assert from "node:assert/strict";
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

test("a missing binary error mentions KINFOLD_BIN", async () => {
  const { startNode } = await import("../testing.js");
  await assert.rejects(startNode({ program: "no-such-kinfold" }), /KINFOLD_BIN/);
});

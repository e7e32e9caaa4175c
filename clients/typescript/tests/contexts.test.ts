// Tests chained writes, each with the context that the previous one returned, on real nodes.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client } from "../src/index.js";
import { startCluster, tables } from "./cluster.js";

/** Enough for a context that grows with each write to exceed Node.js's 16 KiB header limit. */
const WRITES = 400;
/** The server's bound on a context, with which response headers fit a proxy's 4 kB buffer. */
const MAX_CONTEXT_LENGTH = 2_048;

test("the context of chained puts stays short", async () => {
  const definitions = { plain: {}, latest: { reconciler: "lww" } };
  const cluster = await startCluster(3, tables(definitions));
  try {
    for (const name of Object.keys(definitions)) {
      const table = new Client(cluster.urls).table<number>(name);
      let context: string | undefined;
      for (let count = 1; count <= WRITES; count++) {
        context = await table.put("k", count, { context });
        assert.ok(context.length <= MAX_CONTEXT_LENGTH, `${name}: too long at write ${count}`);
      }
      assert.deepEqual((await table.get("k")).versions, [WRITES]);
    }
  } finally {
    await cluster.stop();
  }
});

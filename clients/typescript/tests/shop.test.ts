// Runs the shop example while nodes crash and restart.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { Client } from "../src/index.js";
import { startCluster, tables } from "./cluster.js";

const SHOP = fileURLToPath(new URL("../../../examples/shop/shop.ts", import.meta.url));
const customers = Array.from({ length: 60 }, (_, index) => `customer ${index}`);

test("the shop loses no writes when nodes crash", async () => {
  const definitions = {
    carts: { reconciler: "or-cart" },
    people: { reconciler: "lww-map" },
    events: { reconciler: "lww", sort_keys: true },
    sessions: { reconciler: "lww", expire_after: "30m" },
  };
  const cluster = await startCluster(3, tables(definitions));
  try {
    const shop = spawn(process.execPath, ["--import", "tsx", SHOP, ...customers], {
      env: { ...process.env, KINFOLD_ENDPOINT: cluster.urls.join() },
      stdio: ["ignore", "pipe", "inherit"],
    });
    const exited = once(shop, "exit");
    const visits: Visit[] = [];
    for await (const line of createInterface(shop.stdout)) {
      visits.push(JSON.parse(line));
      // The shop keeps running during these failures.
      if (visits.length === 10) await cluster.node("a").kill();
      if (visits.length === 25) await cluster.node("a").start();
      if (visits.length === 30) await cluster.node("b").kill();
    }
    assert.deepEqual(await exited, [0, null]);
    await cluster.node("b").start();

    assert.deepEqual(
      visits.map(({ customer }) => customer),
      customers,
    );
    const client = new Client(cluster.urls);
    for (const [index, customer] of customers.entries()) {
      assert.deepEqual(await client.cart("carts").get(customer), {});
      const profile = await client.map("people").get(customer);
      assert.deepEqual(profile, { name: customer, theme: "dark" });
      const orders: unknown[] = [];
      for await (const { value } of client.table("events").list(customer)) orders.push(value);
      assert.deepEqual(orders, visits[index]?.history);
      assert.deepEqual(orders, [{ apple: 2 }]);
    }

    // A checkout keeps what was added after its read, even if that read found no cart.
    const carts = client.cart("carts");
    for (const product of ["television", "pen"]) {
      const { context } = await carts.table.get("eve");
      await carts.add("eve", product);
      assert.deepEqual(await carts.clear("eve", { context }), { [product]: 1 });
    }
  } finally {
    await cluster.stop();
  }
});

interface Visit {
  customer: string;
  history: unknown[];
}

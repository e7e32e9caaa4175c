// Tests routing around a real node that clients can reach, but its peers cannot.

import assert from "node:assert/strict";
import { after, test } from "node:test";

import { Network } from "../../../tests/common/network.mjs";
import { Client } from "../src/index.js";
import { Cluster, eventually, tables } from "./cluster.js";

const network = new Network();
const cluster = await Cluster.start({ config: tables({ t: { reconciler: "or-cart" } }), network });
after(() => cluster.stop());
await cluster.waitUntilHealthy();

const ring = await (await fetch(`${cluster.urls[0]}/v1/cluster/ring/t/k`)).json();
const primary = cluster.node(ring.preference_list[0].node);
const others = cluster.urls.filter((url) => url !== primary.url);

/** Returns a client that starts with the item's first primary, and a log of its writes. */
function loggingClient() {
  const writes: { isToPrimary: boolean; key: string | null; body: unknown }[] = [];
  const client = new Client([primary.url, ...others], {
    fetch: (url: string, init: RequestInit) => {
      const key = new Headers(init.headers).get("idempotency-key");
      const isToPrimary = new URL(url).origin === primary.url;
      if (init.method === "POST") writes.push({ isToPrimary, key, body: init.body });
      return fetch(url, init);
    },
  });
  return { client, writes };
}

for (const kind of ["operation", "batch"]) {
  test(`an isolated node is avoided after one ${kind}, until it recovers`, async () => {
    const { client, writes } = loggingClient();
    const add = () => client.table("t").operate("k", { add: "pen" });
    const addInBatch = () =>
      client.batch([{ operate: { table: "t", key: "k", operation: { add: "pen" } } }]);
    await cluster.waitUntilHealthy();
    network.isolate(primary);
    try {
      await eventually("the node is not ready", async () => {
        return !(await fetch(`${primary.url}/readyz`)).ok;
      });
      for (let count = 0; count < 6; count++) await (kind === "batch" ? addInBatch() : add());
      assert.equal(writes.filter(({ isToPrimary }) => isToPrimary).length, 1);
      assert.deepEqual(writes[0], { ...writes[1], isToPrimary: true }, "the retry is identical");
    } finally {
      network.heal();
    }
    await eventually("the node is preferred again", async () => {
      writes.length = 0;
      await add();
      return writes[0]?.isToPrimary;
    });
  });
}

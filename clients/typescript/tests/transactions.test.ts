// Tests transaction commit requests and retries.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, OperationRefused, PreconditionFailed, type Transaction } from "../src/index.js";

const JSON_TYPE = { "content-type": "application/json" };
const ITEM = { ...JSON_TYPE, etag: '"7"', "kinfold-version": "7", "kinfold-context": "c" };
const NOT_DONE = { status: 424, code: "not_done" };
const CHANGED = { status: 412, code: "precondition_failed", detail: "changed", etag: '"8"' };

function aborted(...answers: object[]): Response {
  const fields = { status: 409, code: "transaction_refused", detail: "no", answers };
  return new Response(JSON.stringify(fields), { status: 409, headers: JSON_TYPE });
}

const done = () => new Response('{"answers":[]}', { headers: JSON_TYPE });

/** Returns a client of a mock node that holds item `a` and replies to commits with `responses`. */
function mockClient(...responses: Response[]) {
  const sent: object[] = [];
  const fetch = async (url: string, init?: { body?: unknown }): Promise<Response> => {
    const { pathname } = new URL(url);
    if (pathname === "/v1/transaction") {
      sent.push(JSON.parse(String(init?.body)));
      return responses.shift() ?? done();
    }
    if (pathname.endsWith("/items/a")) return new Response("5", { headers: ITEM });
    const headers = { ...JSON_TYPE, "kinfold-context": "" };
    return new Response('{"code":"not_found"}', { status: 404, headers });
  };
  return { client: new Client("http://127.0.0.1:1", { fetch: fetch as never }), sent };
}

async function move(t: Transaction): Promise<void> {
  const { value = 0 } = await t.get<number>("t", "a");
  assert.equal((await t.get("t", "b")).value, undefined);
  t.put("t", "a", value - 1);
  t.operate("t", "c", { add: 1 });
}

test("reads become preconditions", async () => {
  const { client, sent } = mockClient();
  await client.transact(move);
  const address = (key: string) => ({ table: "t", partition_key_base64: btoa(key) });
  assert.deepEqual(sent, [
    {
      requests: [
        {
          put: {
            ...address("a"),
            value: 4,
            content_type: "application/json",
            if_match: '"7"',
            expires: "keep",
          },
        },
        { check: { ...address("b"), if_none_match: "*" } },
        { operation: { ...address("c"), body: { add: 1 } } },
      ],
    },
  ]);
});

test("a conflicting transaction runs up to five times", async () => {
  const conflict = () => aborted(CHANGED, NOT_DONE, NOT_DONE);
  const once = mockClient(conflict());
  await once.client.transact(move);
  assert.equal(once.sent.length, 2);
  const always = mockClient(conflict(), conflict(), conflict(), conflict(), conflict());
  await assert.rejects(always.client.transact(move), PreconditionFailed);
  assert.equal(always.sent.length, 5);
});

test("a permanent failure is not retried", async () => {
  const forbidden = { status: 409, code: "operation_refused", detail: "below zero" };
  const stock = mockClient(aborted(NOT_DONE, NOT_DONE, forbidden));
  await assert.rejects(stock.client.transact(move), OperationRefused);
  const taken = mockClient(aborted(CHANGED));
  await assert.rejects(
    taken.client.transact((t) => t.put("t", "a", 1, { ifAbsent: true })),
    (error) => error instanceof PreconditionFailed && error.etag === '"8"',
  );
  assert.equal(taken.sent.length, 1);
});

test("an insert of an item read as present fails once the reads are validated", async () => {
  const { client, sent } = mockClient(aborted(CHANGED));
  const insert = async (t: Transaction) => {
    await t.get("t", "a");
    t.put("t", "a", 1, { ifAbsent: true });
  };
  await assert.rejects(client.transact(insert), PreconditionFailed);
  const requests = [{ check: { table: "t", partition_key_base64: "YQ==", if_match: '"7"' } }];
  assert.deepEqual(sent, [{ requests }, { requests }]);
});

test("a write keeps its value if the caller changes it", async () => {
  const { client, sent } = mockClient();
  await client.transact((t) => {
    const value = { months: [1] };
    t.put("t", "a", value);
    t.operate("t", "b", value);
    value.months.push(2);
  });
  const [table, value] = ["t", { months: [1] }];
  const put = { table, partition_key_base64: btoa("a"), content_type: "application/json" };
  const operation = { table, partition_key_base64: btoa("b"), body: value };
  assert.deepEqual(sent, [{ requests: [{ put: { ...put, value } }, { operation }] }]);
});

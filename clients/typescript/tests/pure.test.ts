// Unit tests of the functions that perform no I/O.

import assert from "node:assert/strict";
import { Readable } from "node:stream";
import { test } from "node:test";
import { runInNewContext } from "node:vm";

import { batchSize } from "../src/batch.js";
import { durationMs } from "../src/changes.js";
import { authorization, toEndpoints } from "../src/endpoints.js";
import { Client } from "../src/index.js";
import { elements, members } from "../src/json.js";
import { itemPath, type Key, query } from "../src/keys.js";
import { newIdempotencyKey } from "../src/options.js";
import { isRetryable, retryAfterMs } from "../src/retry.js";
import { partition } from "../src/ring.js";
import { decode, encode } from "../src/values.js";

test("partitioning matches the server", () => {
  // int.from_bytes(hashlib.md5(table + b"\0" + key).digest(), "big") * partitions >> 128
  const vectors = [
    ["raw", "note", [0, 0, 16, 4135]],
    ["carts", "ada", [0, 1, 168, 43061]],
    ["carts", "ü/日本", [0, 0, 119, 30572]],
    ["carts", "🍏", [0, 0, 40, 10326]],
    ["orders", Uint8Array.of(0, 255, 254), [0, 0, 1, 327]],
    ["a", "", [0, 0, 65, 16708]],
  ] as const;
  for (const [table, key, partitions] of vectors) {
    const result = [1, 2, 256, 65_536].map((count) => partition([table, key], count));
    assert.deepEqual(result, partitions, table);
  }
});

test("every byte of a key survives the path", () => {
  const all = Uint8Array.from({ length: 256 }, (_, byte) => byte);
  const path = itemPath("t", all);
  assert.equal(new URL(path, "http://a").pathname, path);
  const encoded = path.slice("/v1/tables/t/items/".length);
  const read = encoded.replace(/%(..)/g, (_, hex) => String.fromCharCode(Number.parseInt(hex, 16)));
  assert.deepEqual(
    Uint8Array.from(read, (element) => element.charCodeAt(0)),
    all,
  );

  const text = "a/b?c=d&e#f %41+ü.'()*!~";
  const path2 = itemPath("t", [text, "..."]);
  assert.equal(new URL(path2, "http://a").pathname, path2);
  assert.equal(path2.split("/").length, 7);
  assert.equal(decodeURIComponent(path2.split("/")[5] ?? ""), text);
  assert.equal(
    query({ prefix: "a b+c&", page: undefined, limit: 2 }),
    "?prefix=a%20b%2Bc%26&limit=2",
  );
});

test("invalid keys and dot segments are rejected", () => {
  const dots = [".", "..", new Uint8Array([0x2e]), ["a", ".."], [".", "a"]] as Key[];
  for (const key of dots) assert.throws(() => itemPath("t", key), /dot segments/);
  assert.throws(() => itemPath("..", "a"), /dot segments/);
  assert.throws(() => itemPath("t", "\ud800"), /surrogate/);
  for (const key of [17, undefined, null, ["a", 1], ["a", "b", "c"], {}]) {
    assert.throws(() => itemPath("t", key as Key), /text or bytes/);
  }
});

test("only transient errors are retried", () => {
  const retryable = [429, 502, 503, 504];
  for (const status of retryable) assert.ok(isRetryable(status), `${status}`);
  for (const status of [200, 204, 300, 304, 400, 401, 403, 404, 408, 409, 422, 500, 507]) {
    assert.ok(!isRetryable(status), `${status}`);
  }
  const wait = (header: string) =>
    retryAfterMs({ headers: new Headers({ "retry-after": header }) });
  assert.deepEqual(
    ["2", "0", "3600", "Tue, 22 Dec 2026 18:00:00 GMT", "-1"].map(wait),
    [2_000, 0, 5_000, 0, 0],
  );
  assert.equal(retryAfterMs({ headers: new Headers() }), 0);
});

test("values round-trip", () => {
  for (const value of [{ a: [1, null] }, [], "", "text", 7, null, false, Uint8Array.of(0, 255)]) {
    const { body, contentType } = encode(value);
    const bytes = typeof body === "string" ? new TextEncoder().encode(body) : body;
    assert.deepEqual(decode(bytes, contentType), value);
  }
  assert.deepEqual(decode(Uint8Array.of(0xff), "text/plain"), Uint8Array.of(0xff));
  assert.deepEqual(decode(new TextEncoder().encode("{"), "application/json"), Uint8Array.of(123));
  assert.equal(decode(new TextEncoder().encode("\ufeffa"), "text/plain"), "\ufeffa");
  const form = "application/x-www-form-urlencoded";
  assert.deepEqual(decode(new TextEncoder().encode("[1]"), form), [1]);
  assert.deepEqual(decode(Uint8Array.of(97), form), Uint8Array.of(97));
  assert.deepEqual(encode('{"n":1}', "application/x+json"), {
    body: '{"n":1}',
    contentType: "application/x+json",
  });
});

test("values that JSON would silently lose are rejected", () => {
  const lossy = [undefined, () => 1, new Set([1]), { a: new Map() }, [Number.NaN], 1n];
  for (const value of [...lossy, Promise.resolve(1), { a: Uint8Array.of(1) }, [new Date("?")]]) {
    assert.throws(() => encode(value), TypeError);
  }
  assert.throws(() => encode({}, "text/html"), /text and bytes/);
  assert.equal(encode({ at: new Date(0) }).body, '{"at":"1970-01-01T00:00:00.000Z"}');
});

test("only what JSON represents is accepted, at any depth", () => {
  class Secret {
    #pin = 1;
    get pin() {
      return this.#pin;
    }
  }
  const binary = [new ArrayBuffer(1), new Blob(["a"]), new File(["a"], "a")];
  const builtIn = [new Error("a"), /a/, new URLSearchParams("a=1"), new WeakMap(), [1].values()];
  const streams = [new ReadableStream(), Readable.from([])];
  const others = [new Secret(), () => 1, Symbol(), [undefined], new Array(1), "\ud83d"];
  const foreign = runInNewContext("[new Map([[1, 2]]), new Date(NaN)]");
  for (const part of [...binary, ...builtIn, ...streams, ...others, ...foreign, { "\ud83d": 1 }]) {
    for (const value of [[part], { a: [{ part }] }]) assert.throws(() => encode(value), TypeError);
  }
  class Point {
    x = 1;
    label = undefined;
  }
  const accepted = [
    new Point(),
    Object.create(null),
    runInNewContext("({})"),
    new URL("a:b"),
    "😀",
  ];
  assert.equal(encode(accepted).body, '[{"x":1},{},{},"a:b","😀"]');
});

test("a transferred buffer is not stored as an empty value", () => {
  const bytes = Uint8Array.of(1);
  bytes.buffer.transfer();
  for (const value of [bytes, bytes.buffer]) assert.throws(() => encode(value), TypeError);
});

test("splitting JSON preserves the source text", () => {
  const big = '{"a\\"]": 12345678901234567890.10, "b" : [ "x\\\\", {"c":[]} , null ],"":"}"}';
  assert.deepEqual(
    [...members(big)],
    [
      ['a"]', "12345678901234567890.10"],
      ["b", '[ "x\\\\", {"c":[]} , null ]'],
      ["", '"}"'],
    ],
  );
  assert.deepEqual(elements('[ "x\\\\", {"c":[]} , null ]'), ['"x\\\\"', '{"c":[]}', "null"]);
  assert.deepEqual([elements("[]"), elements(" [ ] "), [...members("{ }")]], [[], [], []]);
});

test("splitting random JSON agrees with JSON.parse", () => {
  let seed = 1;
  const pick = (count: number) => {
    seed = (seed * 48_271) % 2_147_483_647;
    return seed % count;
  };
  const text = () =>
    Array.from({ length: pick(6) }, () => '"\\{}[],: \n\u2028aü'[pick(13)]).join("");
  const value = (depth: number): unknown => {
    const kind = pick(depth > 3 ? 4 : 6);
    if (kind === 4) return Array.from({ length: pick(5) }, () => value(depth + 1));
    if (kind === 5)
      return Object.fromEntries(Array.from({ length: pick(5) }, () => [text(), value(depth + 1)]));
    return [null, pick(2) === 1, (pick(1_000) - 500) / 8, text()][kind];
  };
  for (let round = 0; round < 2_000; round++) {
    const space = [undefined, 1, "\t"][pick(3)];
    const array = [value(0), value(0)];
    const object = { [text()]: value(0), b: value(0) };
    assert.deepEqual(
      elements(JSON.stringify(array, null, space)).map((element) => JSON.parse(element)),
      array,
    );
    const result = [...members(JSON.stringify(object, null, space))];
    assert.deepEqual(
      Object.fromEntries(result.map(([name, element]) => [name, JSON.parse(element)])),
      object,
    );
  }
});

test("endpoints are normalized and validated", () => {
  assert.deepEqual(toEndpoints("http://a:1/, b:2,https://c/store/ , http://a:1"), [
    "http://a:1",
    "http://b:2",
    "https://c/store",
  ]);
  assert.deepEqual(toEndpoints(["http://[::1]:8101"]), ["http://[::1]:8101"]);
  for (const invalid of [
    "",
    "a",
    "localhost",
    "ftp://a:1",
    "http://",
    "http://u:p@a:1",
    "http://a:1?b",
    "http://a:x",
  ]) {
    assert.throws(() => toEndpoints(invalid), /invalid endpoint/, invalid);
  }
  assert.throws(() => toEndpoints([]), /no endpoints given/);
  assert.throws(() => new Client(undefined as unknown as string), /no endpoints given/);
});

test("access keys are validated and sent as bearer tokens", () => {
  assert.deepEqual(authorization(" kf_a_b\n"), { authorization: "Bearer kf_a_b" });
  assert.deepEqual(authorization(undefined), {});
  assert.deepEqual(authorization(""), {});
  for (const invalid of ["secret", "kf_ä", "kf_a b"])
    assert.throws(() => authorization(invalid), /invalid access key/);
});

test("the batch size respects the server's limits", () => {
  const limit = 8 * 1024 * 1024;
  assert.equal(batchSize(Array(2_000).fill(1)), 1_000);
  assert.deepEqual(
    [batchSize([limit + 1, 1]), batchSize([1, limit]), batchSize([1, limit - 3, 1]), batchSize([])],
    [1, 1, 2, 0],
  );
});

test("idempotency keys are unique without the crypto API", () => {
  const uuid = /^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$/;
  const { crypto } = globalThis;
  assert.match(newIdempotencyKey(), uuid);
  Object.defineProperty(globalThis, "crypto", { value: undefined, configurable: true });
  try {
    const keys = Array.from({ length: 1_000 }, newIdempotencyKey);
    for (const key of keys) assert.match(key, uuid);
    assert.equal(new Set(keys).size, keys.length);
  } finally {
    Object.defineProperty(globalThis, "crypto", { value: crypto, configurable: true });
  }
});

test("the long-poll duration is never underestimated", () => {
  assert.deepEqual(
    ["30s", "0.5s", "1min", "nonsense"].map(durationMs),
    [30_000, 500, 60_000, 60_000],
  );
});

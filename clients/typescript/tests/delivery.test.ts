// Tests requests, retries and errors against a mock `fetch`.

import assert from "node:assert/strict";
import { test } from "node:test";

import {
  Client,
  type ClientOptions,
  DeduplicationExpired,
  type Item,
  OutcomeUnknown,
  PreconditionFailed,
  Rejected,
  Unavailable,
} from "../src/index.js";

interface SentRequest {
  host: string;
  path: string;
  method: string;
  headers: Headers;
  body: unknown;
}

type MockHandler = (sent: SentRequest, signal: AbortSignal) => Response | Promise<Response>;

/** Returns a client of mock nodes a, b and c, and a log of its requests, excluding ring refreshes
 * and probes. */
function mockClient(
  respond: MockHandler,
  options: ClientOptions = {},
  ring: MockHandler = forbidden,
) {
  const sent: SentRequest[] = [];
  const fetch = async (url: string, init: RequestInit) => {
    const { host, pathname, search } = new URL(url);
    const { method = "", body } = init;
    const request = {
      host,
      path: pathname + search,
      method,
      headers: new Headers(init.headers),
      body,
    };
    const signal = init.signal as AbortSignal;
    if (["/v1/cluster/ring", "/healthz"].includes(pathname)) return ring(request, signal);
    sent.push(request);
    return respond(request, signal);
  };
  const client = new Client("http://a,http://b,http://c", { fetch, ...options });
  return { client, table: client.table("t"), sent };
}

function problem(status: number, code: string, fields: object = {}, headers: object = {}) {
  return new Response(JSON.stringify({ status, code, detail: "because", ...fields }), {
    status,
    headers: { ...headers },
  });
}

const forbidden = () => problem(403, "forbidden");
const noContent = () => new Response(null, { status: 204, headers: { "kinfold-context": "seen" } });
/** Throws the error that Node.js reports for a closed port. */
const connectionRefused = () => {
  throw new TypeError("fetch failed", { cause: { code: "ECONNREFUSED", message: "refused" } });
};
const connectionReset = () => {
  throw new TypeError("fetch failed", { cause: { code: "ECONNRESET", message: "reset" } });
};

for (const [failure, first] of [
  ["refuses the connection", connectionRefused],
  ["breaks the connection", connectionReset],
  ["is overloaded", () => problem(503, "overloaded", { stored: "no" })],
  ["is unreachable behind a proxy", () => new Response("<html>", { status: 502 })],
  ["reports an unknown outcome", () => problem(504, "quorum_unmet", { stored: "maybe" })],
] as const) {
  test(`a write fails over with the same idempotency key if a node ${failure}`, async () => {
    const { table, sent } = mockClient(() => (sent.length === 1 ? first() : noContent()));
    assert.equal(await table.put("k", { a: 1 }, { context: "old" }), "seen");
    assert.equal(sent.length, 2);
    assert.notEqual(sent[0]?.host, sent[1]?.host);
    const idempotencyKeys = sent.map(({ headers }) => headers.get("idempotency-key"));
    assert.match(idempotencyKeys[0] ?? "", /^[0-9a-f-]{36}$/);
    assert.equal(idempotencyKeys[0], idempotencyKeys[1]);
    assert.deepEqual(
      sent.map(({ body, headers }) => [body, headers.get("kinfold-context")]),
      [
        ['{"a":1}', "old"],
        ['{"a":1}', "old"],
      ],
    );
  });
}

const hang: MockHandler = (_, signal) =>
  new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));

test("a hung node is avoided", async () => {
  const respond: MockHandler = (request, signal) =>
    request.host === "a" ? hang(request, signal) : noContent();
  const { table, sent } = mockClient(respond, { timeoutMs: 2_000 }, respond);
  for (let count = 0; count < 6; count++) await table.put("k", 1);
  assert.equal(sent.filter(({ host }) => host === "a").length, 1);
  assert.equal(sent.length, 7);
});

test("an edit that is stored without a new context is not repeated", async () => {
  const { table, sent } = mockClient(({ method }) =>
    method === "GET"
      ? problem(404, "not_found")
      : problem(409, "stored_before", { stored: "maybe" }),
  );
  assert.equal(await table.update("k", () => "text"), "text");
  await assert.rejects(table.put("k", "text"), { code: "stored_before", mayBeStored: true });
  assert.equal(sent.filter(({ method }) => method === "PUT").length, 2);
});

test("an update that may be stored is not repeated", async () => {
  for (const code of ["too_many_siblings", "version_too_old"]) {
    let puts = 0;
    const { table, sent } = mockClient(({ method }) => {
      if (method === "GET") return problem(404, "not_found");
      return puts++ === 0
        ? problem(504, "timeout", { stored: "maybe" })
        : problem(409, code, { stored: "no" });
    });
    const update = table.update("k", () => 1);
    await assert.rejects(update, { code, mayBeStored: true });
    assert.equal(sent.length, 3);
  }
});

test("a final response is not retried", async () => {
  for (const status of [400, 401, 403, 409, 422, 500, 507]) {
    const { table, sent } = mockClient(() => problem(status, "no", { stored: "no" }));
    await assert.rejects(table.put("k", 1), {
      name: "Rejected",
      status,
      code: "no",
      mayBeStored: false,
    });
    assert.equal(sent.length, 1);
  }
});

test("retries are bounded and the last error is reported", async () => {
  const { table, sent } = mockClient(() => problem(503, "quorum_unmet", { stored: "no" }));
  const error = await table.put("k", 1).catch((error: unknown) => error);
  assert.ok(error instanceof Rejected);
  assert.deepEqual([error.status, error.code, error.mayBeStored], [503, "quorum_unmet", false]);
  assert.equal(sent.length, 5);
});

test("a rejection reports that an earlier attempt may be stored", async () => {
  const { table, sent } = mockClient(() =>
    sent.length === 1 ? connectionReset() : problem(503, "quorum_unmet", { stored: "no" }),
  );
  await assert.rejects(table.put("k", 1), {
    status: 503,
    mayBeStored: true,
    message: /another attempt/,
  });
  const late = mockClient(() =>
    late.sent.length === 1
      ? problem(504, "quorum_unmet", { stored: "maybe" })
      : problem(503, "quorum_unmet", { stored: "no" }),
  );
  await assert.rejects(late.table.put("k", 1), { status: 503, mayBeStored: true });
  await assert.rejects(mockClient(() => problem(503, "overloaded")).table.get("k"), {
    mayBeStored: false,
  });
});

test("an outage error lists the endpoints and a remedy", async () => {
  const { table, sent } = mockClient(connectionRefused);
  const error = await table.put("k", 1).catch((error: unknown) => error);
  assert.ok(error instanceof Unavailable);
  assert.equal(sent.length, 15, "five rounds");
  assert.match(error.message, /(http:\/\/[abc]: refused(; |\))){3}.*start a node/);
  assert.equal(error.mayBeStored, false);
  await assert.rejects(mockClient(connectionReset).table.put("k", 1), { mayBeStored: true });
  await assert.rejects(mockClient(connectionReset).table.get("k"), { mayBeStored: false });
});

test("a rate limit causes a backoff before failover", async () => {
  const { table, sent } = mockClient(() =>
    sent.length === 1 ? problem(429, "throttled", {}, { "retry-after": "1" }) : noContent(),
  );
  const start = performance.now();
  await table.put("k", 1);
  assert.ok(performance.now() - start >= 1_000);
});

test("a signal aborts a call at any stage", async () => {
  const reason = new Error("enough");
  const controller = new AbortController();
  const { table, sent } = mockClient(hang);
  const call = table.get("k", { signal: controller.signal });
  while (sent.length === 0) await new Promise(setImmediate);
  controller.abort(reason);
  await assert.rejects(call, reason);
  await assert.rejects(table.get("k", { signal: controller.signal }), reason);
  assert.equal(sent.length, 1);

  const waiting = new AbortController();
  const busy = mockClient(() => {
    // Abort during the backoff, while no request is in flight.
    if (busy.sent.length === 1) setImmediate(() => waiting.abort(reason));
    return problem(429, "throttled", {}, { "retry-after": "3600" });
  });
  await assert.rejects(busy.table.get("k", { signal: waiting.signal }), reason);
  assert.equal(busy.sent.length, 1);
});

test("an aborted call does not mark its node as unhealthy", async () => {
  const { table, sent } = mockClient((request, signal) =>
    sent.length === 1 ? hang(request, signal) : noContent(),
  );
  await assert.rejects(table.get("k", { signal: AbortSignal.timeout(10) }), {
    name: "TimeoutError",
  });
  for (let count = 0; count < 3; count++) await table.put("k", 1);
  assert.equal(sent.filter(({ host }) => host === sent[0]?.host).length, 2);
});

test("invalid argument errors include a hint", async () => {
  const { table } = mockClient(noContent);
  const circular: unknown[] = [];
  circular.push(circular);
  for (const [call, message] of [
    [() => table.put("k", 10n), /convert it with String/],
    [() => table.put("k", circular), /is circular/],
    [() => table.put("k", 1, { context: 5 as unknown as string }), /what put\(\) returned/],
    [() => table.update("k", 5 as unknown as () => number), /put\(\) to write a value/],
    [() => table.page("k", { cursor: "x" }), /`next` or `previous`/],
  ] as const) {
    await assert.rejects(call, message);
  }
});

test("a pause while a request starts sets no negative timer", async (t) => {
  let paused = 0;
  const now = performance.now.bind(performance);
  t.mock.method(performance, "now", () => now() + paused);
  const timers = t.mock.method(globalThis, "setTimeout");
  const { table } = mockClient(() => {
    paused = 1_000;
    return problem(404, "not_found");
  });
  await table.get("k");
  const delays = timers.mock.calls.map((call) => call.arguments[1] ?? 0);
  assert.deepEqual(
    delays.filter((delay) => delay < 0),
    [],
  );
});

test("an item can be passed as a context", async () => {
  const { client, table, sent } = mockClient(() => noContent());
  await table.put("k", 1, { context: { context: "read" } });
  await client
    .batch([{ put: { table: "t", key: "k", value: 1, context: { context: "read" } } }])
    .catch(() => {});
  assert.equal(sent[0]?.headers.get("kinfold-context"), "read");
  assert.match(String(sent[1]?.body), /"context":"read"/);
});

test("an item is not written as a value", async () => {
  const { table } = mockClient(() => problem(404, "not_found"));
  await assert.rejects(table.put("k", await table.get("k")), /write its `value`/);
});

test("only a not_found 404 means that the item is absent", async () => {
  await assert.rejects(
    mockClient(() => new Response("<html>", { status: 404 })).table.get("k"),
    /HTTP 404/,
  );
  await assert.rejects(mockClient(() => problem(404, "no_such_table")).table.get("k"), {
    code: "no_such_table",
  });
  assert.equal((await mockClient(() => problem(404, "not_found")).table.get("k")).exists, false);
});

for (const page of ["<html>", '{"detail":"welcome"}', "[]"]) {
  test(`a non-kinfold server that returns ${page} is detected`, async () => {
    const { client, table } = mockClient(() => new Response(page));
    for (const call of [
      () => table.get("k"),
      () => table.put("k", 1),
      () => table.delete("k"),
      () => client.cart("t").add("k", "apple"),
      () => table.list().next(),
      () => table.changes().next(),
      () => client.batch([{ get: { table: "t", key: "k" } }]),
    ]) {
      await assert.rejects(call, /not from a kinfold node: check the endpoint/);
    }
  });
}

test("unknown options are rejected", async () => {
  const { client, table, sent } = mockClient(noContent);
  const misspelled = { expire: "30d" };
  for (const call of [
    () => table.put("k", 1, misspelled),
    () => table.update("k", () => 1, misspelled),
    () => client.counter("t").add("k", 1, misspelled),
    () => client.batch([{ put: { table: "t", key: "k", value: 1, ...misspelled } }]),
  ]) {
    await assert.rejects(call, /unknown option "expire"; this call takes expires, /);
  }
  const others = { contexts: "c", waits: "30s", timeout: 1 };
  await assert.rejects(
    table.get("k", others),
    /"contexts".*takes signal, quorum, timeoutMs, r, stale, siblings, ifMatch, ifNoneMatch, wait$/,
  );
  await assert.rejects(table.delete("k", others), /takes context, /);
  await assert.rejects(table.changes({ waits: "30s" } as object).next(), /takes wait, /);
  assert.throws(() => new Client("http://a", { timeout: 1 } as object), /takes timeoutMs, /);
  assert.equal(sent.length, 0);
});

test("a delete with an empty context is a no-op", async () => {
  const { client, table, sent } = mockClient(noContent);
  assert.equal(await table.delete("k", { context: "" }), "");
  assert.deepEqual(await client.batch([{ delete: { table: "t", key: "k", context: "" } }]), [""]);
  assert.equal(sent.length, 0);
});

test("update retries after too_many_siblings", async () => {
  const { table, sent } = mockClient(({ method }) => {
    if (method === "GET") return problem(404, "not_found");
    return sent.length < 5 ? problem(409, "too_many_siblings", { stored: "no" }) : noContent();
  });
  assert.equal(await table.update("k", () => 7), 7);
  assert.deepEqual(
    sent.map(({ method }) => method),
    ["GET", "PUT", "GET", "PUT", "GET", "PUT"],
  );
  await assert.rejects(
    mockClient(({ method }) =>
      problem(method === "GET" ? 404 : 409, method === "GET" ? "not_found" : "too_many_siblings"),
    ).table.update("k", () => 7),
    { code: "too_many_siblings" },
  );
});

test("a batch retries only transient failures", async () => {
  const { client, sent } = mockClient(({ body }) => {
    const { requests } = JSON.parse(String(body)) as { requests: object[] };
    const first = sent.length === 1;
    const answers = requests.map((_, index) => {
      if (first && index === 1) return { status: 503, code: "overloaded", stored: "no" };
      return index === 2
        ? { status: 422, code: "value_refused", detail: "no", stored: "no" }
        : { status: 204, context: `c${index}` };
    });
    return new Response(JSON.stringify({ code: "batch_incomplete", answers }), {
      status: first ? 409 : 200,
    });
  });
  const requests = ["a", "b", "c"].map((key) => ({ put: { table: "t", key, value: key } }));
  const [a, b, c] = await client.batch(requests);
  assert.deepEqual([a, b, sent.length], ["c0", "c0", 2]);
  assert.ok(c instanceof Rejected && c.code === "value_refused" && !c.mayBeStored);
  const idempotencyKeys = sent.map(({ body }) => String(body).match(/"idempotency_key":"[^"]+"/g));
  assert.deepEqual(idempotencyKeys[1], [idempotencyKeys[0]?.[1]]);
});

test("a batch error uses the caller's request index", async () => {
  const { client, sent } = mockClient(({ body }) => {
    const { requests } = JSON.parse(String(body)) as { requests: object[] };
    const fields = { request: 1, detail: "request 1: too large", request_detail: "too large" };
    if (sent.length > 1) return problem(400, "bad_request", fields);
    const answers = requests.map(() => ({ status: 204, context: "c" }));
    return new Response(JSON.stringify({ answers }));
  });
  const requests = Array.from({ length: 1_002 }, (_, index) => ({
    put: { table: "t", key: `${index}`, value: 1 },
  }));
  await assert.rejects(client.batch(requests), {
    detail: "request 1001: too large",
    mayBeStored: true,
  });
});

/** Returns a mock table that responds with `pages` in turn, and the cursor of each request. */
function pagedTable(...pages: (object | Error)[]) {
  const cursors: (string | null)[] = [];
  const { table } = mockClient(({ path }) => {
    const page = pages[cursors.length];
    cursors.push(new URL(path, "http://a").searchParams.get("cursor"));
    if (page instanceof Error) throw page;
    return Response.json(page);
  });
  return { table, cursors };
}

test("iterators and pages continue after an empty page with a cursor", async () => {
  const pages = ["", "a", "", "b"].map((keys, index) => ({
    items: [...keys].map((key) => ({ partition_key: key })),
    cursor: index < 3 ? String(index + 1) : null,
  }));
  const options = { filter: "value.a = 1" };
  type Table = ReturnType<typeof pagedTable>["table"];
  for (const read of [
    (table: Table) => Array.fromAsync(table.list(undefined, options)),
    (table: Table) => Array.fromAsync(table.query("i", 1, options)),
    async (table: Table) => (await table.page(undefined, options)).entries,
    async (table: Table) => (await table.queryPage("i", 1, options)).entries,
  ]) {
    const { table, cursors } = pagedTable(...pages);
    const keys = (await read(table)).map(({ key }) => key);
    assert.deepEqual(keys, ["a", "b"]);
    assert.deepEqual(cursors, [null, "1", "2", "3"]);
  }

  // A match is not held back until more are found.
  const { table, cursors } = pagedTable(...pages);
  await table.query("i", 1, options).next();
  assert.deepEqual(cursors, [null, "1"]);
});

test("a count adds each page once despite a retry", async () => {
  const { table, cursors } = pagedTable(
    { count: 5, cursor: "1" },
    { count: 0, cursor: "2" },
    new TypeError("fetch failed"),
    { count: 2, cursor: null },
  );
  assert.equal(await table.count(), 7);
  assert.deepEqual(cursors, [null, "1", "2", "2"]);
});

test("errors are recognized by their fields", async () => {
  const failing = (fields: object) => mockClient(() => problem(400, "bad_request", fields)).table;
  await assert.rejects(
    failing({ unknown_parameter: "limit" }).list("a").next(),
    /has no sort keys/,
  );
  await assert.rejects(failing({ missing_sort_key: true }).put("a", 1), /pass \[partition key/);
  await assert.rejects(failing({ request: 0, request_detail: "bad" }).get("a"), /request 0: bad/);
});

test("ensureTable tries every node before a PUT, and does not resend the PUT", async () => {
  for (const rejection of [problem(412, "precondition_failed"), problem(503, "overloaded")]) {
    const { client, sent } = mockClient(({ method }) => {
      if (method === "PUT") return rejection;
      return sent.length <= 3 ? problem(404, "no_such_table") : new Response("{}");
    });
    await client.ensureTable("t");
    assert.equal(sent.map(({ method }) => method).join(), "PATCH,PATCH,PATCH,PUT,PATCH");
    assert.equal(new Set(sent.slice(0, 3).map(({ host }) => host)).size, 3);
    assert.equal(sent[3]?.headers.get("if-none-match"), "*");
  }
});

test("attempts are numbered and carry the first send time", async () => {
  const date = new Date(Date.now() + 3_600_000).toUTCString();
  const busy = (fields = {}) => problem(503, "overloaded", { stored: "no" }, { date, ...fields });
  const responses = [
    () => busy(),
    () => busy(),
    noContent,
    () => busy(),
    connectionReset,
    noContent,
    noContent,
  ];
  const { table, sent } = mockClient(() => (responses.shift() ?? noContent)());
  const takeAttemptHeaders = () =>
    sent
      .splice(0)
      .map(({ headers }) => [headers.get("kinfold-attempt"), headers.get("kinfold-sent")]);
  await table.put("k", 1);
  const [first, ...later] = takeAttemptHeaders();
  assert.deepEqual(first, ["1", null], "the cluster time is not known yet");
  assert.deepEqual(
    later.map(([attempt]) => attempt),
    ["2", "3"],
  );
  await table.put("k", 1);
  const all = takeAttemptHeaders();
  assert.deepEqual(
    all.map(([attempt]) => attempt),
    ["1", "2", "3"],
  );
  const times = new Set([...later, ...all].map(([, time]) => time));
  for (const time of times) {
    assert.ok(Math.abs(Date.parse(time ?? "") - Date.parse(date)) < 10_000, `${time}`);
  }
  assert.equal(new Set(all.map(([, time]) => time)).size, 1);
  // With a caller-supplied key, the client cannot know the attempt number.
  await table.put("k", 1, { idempotencyKey: "mine" });
  assert.deepEqual(takeAttemptHeaders(), [[null, null]]);
});

test("write errors report whether the outcome is unknown", async () => {
  const maybe = () => problem(504, "quorum_unmet", { stored: "maybe" });
  const unmet = (fields = {}, headers = {}) =>
    problem(412, "precondition_failed", { stored: "no", ...fields }, headers);
  const forgotten = () => problem(409, "outcome_forgotten", { stored: "no" });
  const error = async (...responses: (() => Response)[]) => {
    const last = responses.at(-1) ?? noContent;
    const call = mockClient(() => (responses.shift() ?? last)()).table.put("k", 1, {
      ifAbsent: true,
    });
    return call.then(assert.fail, (error: unknown) => error);
  };
  for (const [responses, kind, isUnknown] of [
    [[maybe], Rejected, true],
    [[connectionReset], Unavailable, true],
    [[connectionReset, () => problem(503, "overloaded", { stored: "no" })], Rejected, true],
    [[connectionRefused], Unavailable, false],
    [[connectionReset, unmet], PreconditionFailed, false],
    [[connectionReset, forgotten], DeduplicationExpired, false],
  ] as const) {
    const result = await error(...responses);
    assert.ok(result instanceof kind, `${result}`);
    assert.equal(result instanceof OutcomeUnknown, isUnknown, `${result}`);
    if (result instanceof OutcomeUnknown)
      assert.match(result.idempotencyKey ?? "", /^[0-9a-f-]{36}$/);
    assert.equal((result as Rejected).mayBeStored, isUnknown || kind === DeduplicationExpired);
  }
  const item = { value: 7, content_type: "application/json", etag: '"a"', version: 5 };
  const headers = { etag: '"a"', "kinfold-version": "5" };
  const withItem = (await error(() => unmet({ item }, headers))) as PreconditionFailed;
  assert.deepEqual([withItem.etag, withItem.version, withItem.item?.value], ['"a"', 5, 7]);
  const withoutItem = (await error(() => unmet({}, headers))) as PreconditionFailed;
  assert.deepEqual([withoutItem.version, withoutItem.item], [5, undefined]);
  const absent = (await error(() => unmet())) as PreconditionFailed;
  assert.deepEqual([absent.version, absent.item?.exists], [undefined, false]);
});

test("conditional writes send precondition headers", async () => {
  const { table, sent } = mockClient(noContent);
  const tag = { etag: '"a"' };
  await table.put("k", 1, { ifMatch: tag });
  await table.put("k", "x".repeat(5_000), { ifAbsent: true });
  assert.equal((await table.delete("k", { ifMatch: '"a"' })).context, "seen");
  assert.deepEqual(
    sent.map(({ headers }) =>
      ["if-match", "if-none-match", "prefer"].map((name) => headers.get(name)),
    ),
    [
      ['"a"', null, "return=representation"],
      [null, "*", null],
      ['"a"', null, "return=representation"],
    ],
  );
  await assert.rejects(table.put("k", 1, { ifMatch: "" }), /`ifAbsent: true` to create one/);
  await assert.rejects(table.put("k", 1, { ifMatch: tag, ifAbsent: true }), /mutually exclusive/);
  assert.equal(sent.length, 3);
});

test("a minimal operation sends the preference and accepts either response", async () => {
  const withValue = () => Response.json(3, { headers: { "kinfold-context": "seen" } });
  for (const [respond, value] of [
    [noContent, undefined],
    [withValue, 3],
  ] as const) {
    const { client, table, sent } = mockClient(respond);
    for (const conditions of [{}, { ifMatch: '"a"' }]) {
      const item = await table.operate("k", { add: 1 }, { ...conditions, minimal: true });
      assert.deepEqual([item.context, item.value], ["seen", value]);
    }
    await client.counter("t").add("k");
    assert.deepEqual(
      sent.map(({ headers }) => headers.get("prefer")),
      ["return=minimal", "return=minimal", null],
    );
  }
});

test("a data type handle requests the value that it returns", async () => {
  const { client, sent } = mockClient(noContent);
  const sharedOptions = { timeoutMs: 1_000, minimal: true };
  await client.counter("t").add("k", 1, sharedOptions);
  assert.equal(sent[0]?.headers.get("prefer"), null);
});

for (const code of ["not_indexed", "not_changed", "not_yet_defined"]) {
  test(`${code} is returned and logged, and keeps the attempt headers`, async (context) => {
    const warn = context.mock.method(console, "warn", () => {});
    const warning = `${code}: the reason`;
    const headers = { "kinfold-warning": warning, "kinfold-context": "c" };
    const { table, sent } = mockClient(() => new Response(null, { status: 204, headers }));
    for (let count = 0; count < 9; count++) {
      assert.equal((await table.put("k", 1, { version: true })).warning, warning);
    }
    assert.ok(sent.every(({ headers }) => headers.has("kinfold-attempt")));
    assert.equal(warn.mock.callCount(), 9);
  });
}

test("a JSON Patch can increment a field of a typed document", async () => {
  const headers = { "content-type": "application/json", "kinfold-context": "c" };
  const { client, sent } = mockClient(() => new Response('{"coins":15}', { headers }));
  const players = client.table<{ coins: number }>("t");
  const item = await players.patch("k", [{ op: "incr", path: "/coins", value: 5 }]);
  assert.equal(item.value?.coins, 15);
  assert.equal(sent[0]?.headers.get("content-type"), "application/json-patch+json");
});

test("a raw write is validated and sent once", async () => {
  const { client, sent } = mockClient(() => problem(504, "quorum_unmet"));
  await assert.rejects(client.request("POST", "x"), /invalid path/);
  assert.equal((await client.request("POST", "/x", { body: {} })).status, 504);
  assert.equal(sent.length, 1);
});

test("a feed stays on one endpoint until it fails", async () => {
  let isBusy = false;
  const { client } = mockClient(({ host }) =>
    isBusy && host === "a"
      ? problem(503, "overloaded")
      : Response.json({ items: [], cursor: host }),
  );
  const servedBy = (table: string) => client.table(table).cursor();
  for (let count = 0; count < 3; count++) assert.equal(await servedBy("t"), "a");
  isBusy = true;
  assert.equal(await servedBy("t"), "b");
  isBusy = false;
  for (let count = 0; count < 3; count++) assert.equal(await servedBy("t"), "b");
  assert.equal(await servedBy("other"), "a");
});

test("a page or batch response is parsed once, and keeps the text of its values", async (t) => {
  const texts = ['{"id": 9007199254740993}', "null", '"]\\"}"'];
  const items = texts.map(
    (text) =>
      `{"status":200,"partition_key":"k","content_type":"application/json","value":${text}}`,
  );
  const body = `{"items":[${items}],"answers":[${items}],"cursor":null}`;
  const client = new Client("http://a", { fetch: async () => new Response(body) });
  const table = client.table("t");
  const gets = texts.map((key) => ({ get: { table: "t", key } }));
  const values = texts.map((text) => JSON.parse(text));
  const parse = t.mock.method(JSON, "parse");
  for (const read of [
    () => Array.fromAsync(table.list()),
    async () => (await table.queryPage("index", 1)).entries,
    () => client.batch(gets),
    () => client.atomicBatch(gets),
  ]) {
    parse.mock.resetCalls();
    const results = (await read()) as Item<unknown>[];
    assert.deepEqual(
      results.map(({ value }) => value),
      values,
    );
    assert.equal(parse.mock.callCount(), 1);
    Object.assign(results[0]?.value as object, { id: 0 });
    assert.deepEqual(
      results.map(({ text }) => text),
      texts,
    );
  }
});

test("siblings and old values in a page keep their text", async () => {
  const json = (text: string) => `{"content_type":"application/json","value":${text}}`;
  const conflict = `"conflict":[{"deleted":true},${json("1.50")}]`;
  const body = `{"items":[{${conflict},"old":${json("2.50")}}],"cursor":"c"}`;
  const { table } = mockClient(() => new Response(body));
  const { value: record } = await table.history({ cursor: "start" }).next();
  assert.deepEqual([record?.value, record?.text, record?.old?.text], [1.5, "1.50", "2.50"]);
});

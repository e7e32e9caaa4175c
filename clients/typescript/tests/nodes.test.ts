// Tests endpoint selection with mock ring responses and a virtual clock.

import assert from "node:assert/strict";
import { test } from "node:test";
import { MIN_DEMOTION_MS, Nodes, REFRESH_RETRY_INTERVAL_MS } from "../src/nodes.js";
import type { Reply } from "../src/replies.js";
import type { TransportFailure } from "../src/transport.js";

const UNREACHABLE: TransportFailure = { reason: "refused", wasSent: false };

function reply(status: number, fields: unknown): Reply {
  const body = new TextEncoder().encode(JSON.stringify(fields));
  return { status, headers: new Headers(), body, mayBeStored: false };
}

/** Builds a single-partition ring, so that all items have the given primaries. */
function ring(node: string, owners: string): Reply {
  const nodes = ["a", "b", "c", "d"].map((node) => ({ node, address: `${node}.internal:1` }));
  return reply(200, {
    node,
    partitions: 1,
    nodes,
    owners: [[...owners].map((name) => "abcd".indexOf(name))],
  });
}

/** Creates endpoints that return the given responses to ring requests. */
function simulation(responses: Record<string, Reply | TransportFailure>) {
  const requested: string[] = [];
  const clock = { now: 0 };
  const urls = Object.keys(responses);
  const nodes = new Nodes(
    urls,
    async (url, path) => {
      requested.push(url);
      if (path === "/readyz") return responses[url + path] ?? UNREACHABLE;
      return responses[url] ?? UNREACHABLE;
    },
    () => clock.now,
  );
  const order = () => nodes.order(["t", "k"]).map(({ url }) => url);
  return { nodes, requested, clock, order, responses };
}

test("a request routes to the first primary among the endpoints", async () => {
  const { nodes, order } = simulation({
    1: ring("a", "dcba"),
    2: ring("b", "dcba"),
    3: ring("c", "dcba"),
  });
  assert.deepEqual([order()[0], order()[0], order()[0]], ["1", "2", "3"]);
  await nodes.refresh();
  for (let count = 0; count < 3; count++) assert.deepEqual(order(), ["3", "2", "1"]);
  assert.equal(new Set([1, 2, 3].map(() => nodes.order()[0]?.url)).size, 3);
});

test("a failed endpoint is tried last until a refresh succeeds", async () => {
  const { nodes, requested, clock, order, responses } = simulation({
    1: ring("a", "ab"),
    2: ring("b", "ab"),
  });
  await nodes.refresh();
  const [first] = nodes.order(["t", "k"]);
  assert.ok(first?.url === "1");
  nodes.recordFailure(first);
  responses[1] = UNREACHABLE;
  assert.deepEqual(order(), ["2", "1"]);
  requested.length = 0;
  await nodes.refresh();
  assert.deepEqual(requested, [], "no immediate refresh");
  clock.now += 1_000;
  await nodes.refresh();
  assert.deepEqual(requested, ["1", "2"], "the healthy node is queried for ring changes");
  clock.now += 1_000;
  await nodes.refresh();
  assert.deepEqual(requested, ["1", "2", "1"], "the healthy node is queried only once");
  assert.deepEqual(order(), ["2", "1"]);
  responses[1] = ring("a", "ab");
  clock.now += 1_000;
  await nodes.refresh();
  assert.deepEqual(order(), ["1", "2"]);
});

const QUORUM_UNMET = { status: 504, code: "quorum_unmet" };

test("a demotion ends after its minimum duration, once the node is ready", async () => {
  const { nodes, clock, order, responses } = simulation({ 1: ring("a", "ab"), 2: ring("b", "ab") });
  await nodes.refresh();
  const failures = new Set<string>();
  nodes.recordOutcome(failures, "1", QUORUM_UNMET);
  nodes.recordOutcome(failures, "2", { status: 204 });
  for (const [elapsedMs, status, first] of [
    [REFRESH_RETRY_INTERVAL_MS, 200, "2"],
    [MIN_DEMOTION_MS, 503, "2"],
    [REFRESH_RETRY_INTERVAL_MS, 200, "1"],
  ] as const) {
    clock.now += elapsedMs;
    responses["1/readyz"] = reply(status, {});
    await nodes.refresh();
    assert.equal(order()[0], first);
  }
});

test("a quorum that is unavailable to every node demotes none", async () => {
  const { nodes, order } = simulation({ 1: ring("a", "ab"), 2: ring("b", "ab") });
  await nodes.refresh();
  const failures = new Set<string>();
  for (const url of ["1", "2"]) nodes.recordOutcome(failures, url, QUORUM_UNMET);
  nodes.recordOutcome(failures, "2", { status: 204 });
  assert.deepEqual(order(), ["1", "2"]);
});

test("an endpoint can change its node after a failure", async () => {
  const { nodes, clock, order, responses } = simulation({
    1: ring("a", "bac"),
    2: ring("b", "bac"),
  });
  await nodes.refresh();
  const [first] = nodes.order(["t", "k"]);
  assert.ok(first?.url === "2");
  nodes.recordFailure(first);
  nodes.recordResponse(first);
  responses[2] = ring("c", "bac");
  clock.now += 1_000;
  await nodes.refresh();
  assert.deepEqual(order(), ["1", "2"]);
});

test("the ring is refreshed periodically", async () => {
  const { nodes, requested, clock, order, responses } = simulation({
    1: ring("a", "ab"),
    2: ring("b", "ab"),
  });
  await nodes.refresh();
  await nodes.refresh();
  assert.equal(requested.length, 2);
  responses[1] = ring("a", "ba");
  responses[2] = ring("b", "ba");
  clock.now += 60_000;
  await nodes.refresh();
  assert.equal(requested.length, 3);
  assert.deepEqual(order(), ["2", "1"]);
});

test("without a ring, routing is round-robin and refreshes stop", async () => {
  const html = reply(200, "<html>");
  const { nodes, requested, clock, order } = simulation({
    1: reply(403, {}),
    2: reply(404, {}),
    3: html,
  });
  await nodes.refresh();
  clock.now += 600_000;
  await nodes.refresh();
  assert.equal(requested.length, 3);
  assert.deepEqual([order()[0], order()[0], order()[0]], ["1", "2", "3"]);
});

test("a pending refresh does not delay process exit", async () => {
  const requested: string[] = [];
  const nodes = new Nodes(["1", "2"], (url, _, signal) => {
    requested.push(url);
    if (url === "1") return Promise.resolve(ring("a", "ab"));
    return new Promise((_, reject) =>
      signal.addEventListener("abort", () => reject(signal.reason)),
    );
  });
  const refreshed = nodes.refresh();
  const alive = setInterval(() => {}, 1_000);
  nodes.onCallEnd();
  await refreshed;
  clearInterval(alive);
  assert.equal(nodes.endpoints[1]?.silentSince, undefined, "an aborted refresh is not a failure");
  void nodes.refresh();
  nodes.onCallEnd();
  assert.deepEqual(requested, ["1", "2", "2"]);
});

test("one endpoint needs no ring", async () => {
  const { nodes, requested } = simulation({ 1: ring("a", "a") });
  await nodes.refresh();
  assert.equal(requested.length, 0);
});

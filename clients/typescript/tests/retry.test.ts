// Tests hedging and failover with simulated nodes and a virtual clock.

import assert from "node:assert/strict";
import { test } from "node:test";
import { HEDGE_BURST, HEDGE_RATIO, MIN_HEDGE_DELAY_MS } from "../src/hedging.js";
import { Nodes } from "../src/nodes.js";
import type { Reply } from "../src/replies.js";
import {
  PROBE_INTERVAL_MS,
  PROBE_TIMEOUT_MS,
  type RequestProfile,
  RetryPlan,
  WRITE_PROBE_TIMEOUT_MS,
} from "../src/retry.js";

const READ: RequestProfile = {
  kind: "read",
  routingKey: undefined,
  isWrite: false,
  bodyLength: 0,
  waitMs: 0,
  timeoutMs: 10_000,
};
const PUT: RequestProfile = { ...READ, kind: "write", isWrite: true };

const DEFAULT_LATENCY_MS = 1;

function reply(status: number): Reply {
  return { status, headers: new Headers(), body: new Uint8Array(), mayBeStored: false };
}

/** Creates endpoint state with a manually advanced clock. */
function virtualNodes(...urls: string[]) {
  const clock = { now: 1_000 };
  const fetchRing = () => new Promise<Reply>(() => {});
  return { clock, nodes: new Nodes(urls, fetchRing, () => clock.now) };
}

/** Simulates nodes that can hang. `send` runs a request and returns its latency. */
function simulation(...urls: string[]) {
  const stats = { tried: [] as string[], probes: 0 };
  const hung = new Set<string>();
  const { clock, nodes } = virtualNodes(...urls);
  const send = (request: RequestProfile, latencyMs = DEFAULT_LATENCY_MS, status = 200) => {
    const startedAt = clock.now;
    const plan = new RetryPlan(nodes, request);
    const pending: { arrivesAt: number; number: number }[] = [];
    let count = 0;
    for (let step = plan.next(); step; step = plan.next()) {
      if (step.endpoint) {
        if (step.isProbe) stats.probes++;
        else stats.tried.push(step.endpoint.url);
        const arrivesAt = clock.now + (step.isProbe ? DEFAULT_LATENCY_MS : latencyMs);
        if (!hung.has(step.endpoint.url)) pending.push({ arrivesAt, number: count });
        count++;
      }
      pending.sort((one, other) => one.arrivesAt - other.arrivesAt);
      const [first] = pending;
      if (first && first.arrivesAt <= step.until) {
        pending.shift();
        clock.now = Math.max(clock.now, first.arrivesAt);
        if (plan.onResult(first.number, reply(status))) break;
      } else {
        clock.now = step.until;
      }
    }
    return { elapsedMs: clock.now - startedAt, plan };
  };
  return { clock, stats, hung, send };
}

for (const request of [READ, PUT]) {
  test(`a hung node adds bounded latency to a ${request.kind}`, () => {
    const { stats, hung, send } = simulation("a", "b", "c");
    for (let count = 0; count < 30; count++) send(request);
    hung.add("a");
    stats.tried.length = 0;
    const latencies = Array.from({ length: 30 }, () => send(request).elapsedMs);
    const probeMs = request.isWrite ? WRITE_PROBE_TIMEOUT_MS : 0;
    assert.ok(
      Math.max(...latencies) <= MIN_HEDGE_DELAY_MS[request.kind] + probeMs + 2 * DEFAULT_LATENCY_MS,
    );
    assert.equal(stats.tried.filter((url) => url === "a").length, 1, "the hung node is tried last");
  });
}

test("the hedge budget limits the load on a slow cluster", () => {
  const { stats, send } = simulation("a", "b", "c");
  const count = 200;
  for (let index = 0; index < count; index++) send(READ);
  stats.tried.length = 0;
  // Double the latency whenever the estimator has adapted.
  for (let index = 0; index < count; index++) send(READ, 50 * 2 ** Math.floor(index / 40));
  assert.ok(stats.tried.length > count, "some requests are hedged");
  assert.ok(stats.tried.length <= count + HEDGE_BURST + HEDGE_RATIO * count);
});

test("a long poll detects a hung node", () => {
  const longPoll: RequestProfile = { ...READ, kind: "many", waitMs: 30_000 };
  const { stats, hung, send } = simulation("a", "b");
  send(longPoll, 29_500);
  assert.deepEqual([stats.tried.length, stats.probes], [1, 29], "an idle poll does not fail over");
  hung.add("a");
  stats.tried.length = 0;
  const latencies = [send(longPoll).elapsedMs, send(longPoll).elapsedMs];
  assert.deepEqual(stats.tried.sort(), ["a", "b", "b"]);
  assert.ok(
    Math.max(...latencies) <= PROBE_INTERVAL_MS + PROBE_TIMEOUT_MS + 2 * DEFAULT_LATENCY_MS,
  );
});

test("a slow write is not hedged", () => {
  for (const kind of ["write", "operate", "many"] as const) {
    const { stats, hung, send } = simulation("a", "b", "c");
    const write = { ...PUT, kind };
    for (let count = 0; count < 30; count++) send(write);
    stats.tried.length = 0;
    send(write, 5_000);
    assert.equal(stats.tried.length, 1);
    hung.add("a");
    const latencies = Array.from({ length: 3 }, () => send(write).elapsedMs);
    assert.ok(Math.max(...latencies) < 2_000);
  }
});

for (const [status, kind] of [
  [404, "write"],
  [409, "write"],
  [412, "write"],
  [428, "write"],
  [409, "many"],
] as const) {
  test(`a ${status} response to a superseded attempt is ignored (${kind})`, () => {
    const plan = (...responses: readonly [number, number][]) => {
      const { nodes, clock } = virtualNodes("a", "b");
      const plan = new RetryPlan(nodes, { ...PUT, kind, hasGeneratedKey: true, hasKey: true });
      plan.next();
      // The first node hangs and does not respond to liveness probes either.
      for (let sends = 1; sends < 2;) {
        const step = plan.next();
        if (step?.endpoint && !step.isProbe) sends++;
        else clock.now = step?.until ?? 0;
      }
      return responses.map(([number, status]) => plan.onResult(number, reply(status)));
    };
    assert.deepEqual(plan([0, status], [2, 204]), [false, true]);
    assert.deepEqual(plan([2, status]), [true]);
    assert.deepEqual(plan([0, 204]), [true]);
  });
}

// Rooms while nodes crash, stop and lose contact, and across linked clusters.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster } from "../common/cluster.mjs";
import { Network } from "../common/network.mjs";
import { eventually, until } from "../common/processes.mjs";
import {
  closeCodeAfter,
  documentOf,
  Editor,
  expectStored,
  openSocket,
  seededRandom,
  send,
  setTable,
  storedUpdate,
  syncMessage,
} from "./clients.js";

const network = new Network(5);
let cluster;
let a;
let b;
let c;

before(async () => {
  cluster = await Cluster.start({ network });
  [a, b, c] = cluster.nodes;
  await cluster.waitUntilHealthy();
  await setTable(a, "docs");
});
after(() => cluster?.stop());

/** Lets editors type distinct characters. The result stops them, and checks that they converge. */
function startTyping(editors) {
  const [random, typed] = [seededRandom(), []];
  const timer = setInterval(() => {
    const { text } = editors[random(editors.length)];
    typed.push(String.fromCharCode(0x4e00 + typed.length));
    text.insert(random(text.length + 1), typed.at(-1));
  }, 25).unref();
  return async () => {
    clearInterval(timer);
    await until("all edits arrive", () => editors.every(({ text }) => text.length === typed.length));
    const text = editors[0].text.toString();
    assert.deepEqual([...text].sort(), typed);
    for (const editor of editors) await editor.expectText(text);
    return text;
  };
}

test("no edit is lost while nodes are killed and partitioned, or by a restart of the cluster", async () => {
  const editors = await Promise.all([a, a, b, b, c, c].map((node) => Editor.open(node, "busy")));
  const finish = startTyping(editors);
  await sleep(1_000);
  editors[0].moveTo(b);
  await a.kill();
  await sleep(2_000);
  await a.start();
  network.isolate(c);
  await editors[4].expectClose(1013, /./);
  await b.kill();
  network.heal();
  await sleep(1_000);
  await b.start();
  const text = await finish();
  await expectStored(text, a, "busy");

  for (const editor of editors) editor.destroy();
  await Promise.all(cluster.nodes.map((node) => node.kill()));
  await Promise.all(cluster.nodes.map((node) => node.start()));
  for (const node of cluster.nodes) assert.equal((await Editor.open(node, "busy")).text.toString(), text);
});

test("both sides of a partition keep editing, and converge without reconnecting", async () => {
  await cluster.waitUntilHealthy();
  await setTable(a, "available", { r: 1, w: 1 });
  const editors = await Promise.all([a, c].map((node) => Editor.open(node, "split", { table: "available" })));
  network.isolate(c);
  for (const [index, node] of [a, c].entries()) {
    editors[index].append(node.name);
    await expectStored(node.name, node, "split", "available");
  }
  const finish = startTyping(editors);
  await sleep(2_000);
  for (const [index, { text }] of editors.entries()) text.delete(text.toString().indexOf("ac"[index]), 1);
  network.heal();
  await finish();
  assert.deepEqual(editors.flatMap(({ closes }) => closes), []);
});

test("a document that cannot be read is not served as an empty one", async () => {
  await cluster.waitUntilHealthy();
  const editor = await Editor.open(c, "unreachable");
  editor.append("exists");
  await expectStored("exists", a, "unreachable");
  network.isolate(c);
  const socket = await openSocket(c, "unreachable");
  if (socket.status !== 503) {
    const replies = [];
    socket.on("message", (message) => message[0] === 0 && replies.push(message));
    assert.equal(await closeCodeAfter(socket, syncMessage(0, Uint8Array.of(0))), 1013);
    assert.deepEqual(replies, []);
  }
  network.heal();
});

test("an edit that a crashed node relayed is stored from another client's copy", async () => {
  await cluster.waitUntilHealthy();
  const [ann, bob] = [await Editor.open(a, "orphan"), await Editor.open(b, "orphan")];
  ann.provider.awareness.setLocalState({ name: "ann" });
  await until("the nodes have found each other", () => bob.names.length === 1);
  ann.append("last words");
  await bob.expectText("last words");
  await a.kill();
  ann.destroy();
  await expectStored("last words", b, "orphan");
  await until("the crashed node's clients are gone", () => bob.names.length === 0);
  await a.start();
});

test("a node that shuts down stores its edits first, including unread ones", async () => {
  await cluster.waitUntilHealthy();
  const [editor, count] = [await Editor.open(a, "cells"), 20_000];
  const [ann, bob] = [await Editor.open(a, "stopping"), await Editor.open(a, "stopping")];
  ann.append("saved");
  await bob.expectText("saved");
  // The pause leaves these edits unread until the shutdown.
  a.pause();
  for (let index = 0; index < count; index += 1) editor.doc.getMap("cells").set(`k${index}`, index);
  editor.destroy();
  const exit = a.kill("SIGTERM");
  a.resume();
  await exit;
  await ann.expectClose(1012, /shutting down/);
  await expectStored("saved", b, "stopping");
  const log = a.log();
  await a.start();
  const update = await eventually("the document is readable", () => storedUpdate(b, "cells"));
  assert.equal(documentOf(update).getMap("cells").size, count, log);
});

test("clients of two linked clusters converge", async (t) => {
  const other = await Cluster.start({ count: 1 });
  t.after(() => other.stop());
  await cluster.waitUntilHealthy();
  await setTable(a, "linked", { changes: "1h" });
  const [remote] = other.nodes;
  await send(remote, "PUT", "replications/east", { from: cluster.urls, tables: ["linked"] });
  await send(a, "PUT", "replications/west", { from: other.urls, tables: ["linked"] });
  const editors = await Promise.all([b, remote].map((node) => Editor.open(node, "wide", { table: "linked" })));
  const finish = startTyping(editors);
  await sleep(3_000);
  const text = await finish();
  for (const node of [a, remote]) await expectStored(text, node, "wide", "linked");
});

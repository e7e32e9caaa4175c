// Which sockets a deletion or an expiry closes, and what it leaves stored.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { promisify } from "node:util";
import { Cluster, KINFOLD } from "../common/cluster.mjs";
import { tempDir, until } from "../common/processes.mjs";
import { documentOf, Editor, expectStored, insertion, metric, request, send, setTable, storedUpdate } from "./clients.js";

let cluster;
let a;
let b;
let c;

before(async () => {
  cluster = await Cluster.start({});
  [a, b, c] = cluster.nodes;
  await cluster.waitUntilHealthy();
  await setTable(a, "docs");
});
after(() => cluster?.stop());

const kinfold = (...args) => promisify(execFile)(KINFOLD, [...args, "--endpoint", c.url]);
const post = (room, text, query = "") => send(c, "POST", `tables/docs/items/${room}/operations${query}`, insertion(text));
const remove = (room) => send(c, "DELETE", `tables/docs/items/${room}`);

/** Adds text to a document, and opens it on every node. */
async function openTabs(room) {
  await post(room, "old");
  return Promise.all(cluster.nodes.map((node) => Editor.open(node, room)));
}

async function expectDeleted(tabs) {
  for (const tab of tabs) await tab.expectClose(4404, /deleted/);
}

/** Waits until all rooms have closed, after which they cannot write. */
async function waitForRoomsToClose() {
  for (const node of cluster.nodes) {
    await until("the rooms close", async () => (await metric(node, "kinfold_yjs_rooms")) === 0);
  }
}

/** Creates a document on all nodes at once. Checks that it has only the new text, and that no author is closed. */
async function expectNewDocument(room) {
  const visitors = cluster.nodes.map((node) => new Editor(node, room, { doc: documentOf(insertion("x")) }));
  await expectStored("xxx", c, room);
  for (const visitor of visitors) visitor.append("x");
  await expectStored("xxxxxx", c, room);
  for (const visitor of visitors) await visitor.expectText("xxxxxx");
  assert.deepEqual(visitors.flatMap(({ closes }) => closes), []);
}

test("a deletion closes the sockets even if a write follows at once", async () => {
  const tabs = await openTabs("rewritten");
  await remove("rewritten");
  await post("rewritten", "new");
  await expectDeleted(tabs);
  await waitForRoomsToClose();
  await expectStored("new", b, "rewritten");
});

test("an idle tab does not undo a deletion and a restore", async () => {
  const backup = join(tempDir, "docs.backup");
  await post("restored", "good");
  await kinfold("backup", backup);
  const tabs = await openTabs("restored");
  await remove("restored");
  await kinfold("restore", backup, "--table", "docs", "--key", "restored", "--into", "docs");
  const visitor = await Editor.open(a, "restored");
  await expectDeleted(tabs);
  visitor.append("!");
  await expectStored("good!", b, "restored");
  assert.deepEqual(visitor.closes, []);
});

test("a keystroke after a deletion does not bring the document back", async () => {
  const tabs = await openTabs("typed");
  await remove("typed");
  for (const tab of tabs) tab.append("!");
  await expectDeleted(tabs);
  await waitForRoomsToClose();
  assert.equal((await request(b, "GET", "tables/docs/items/typed")).status, 404);
});

test("visitors who arrive right after a deletion start a new document", async () => {
  const tabs = await openTabs("visited");
  await remove("visited");
  for (const tab of tabs) tab.append("!");
  await expectNewDocument("visited");
  await expectDeleted(tabs);
});

test("an expiry closes the idle tabs, and no later visitor", async () => {
  const tabs = await openTabs("expiring");
  // The TTL outlasts the reads of a new room, which would notice the expiry by chance.
  await post("expiring", "last", "?expires=7s");
  await expectDeleted(tabs);
  await expectNewDocument("expiring");
});

test("concurrent creation of a document closes no socket", () => expectNewDocument("created"));

for (const [ending, end] of [
  ["deleted", remove],
  ["expired", (room) => post(room, "last", "?expires=2s")],
]) {
  test(`a local copy does not bring back a document that is ${ending}`, async () => {
    const room = `copy-of-${ending}`;
    const tabs = await openTabs(room);
    const copy = await storedUpdate(c, room);
    await end(room);
    await expectDeleted(tabs);
    for (const tab of tabs) tab.destroy();
    await waitForRoomsToClose();

    const openCopies = () => cluster.nodes.map((node) => new Editor(node, room, { doc: documentOf(copy) }));
    await expectDeleted(openCopies());
    assert.equal((await request(b, "GET", `tables/docs/items/${room}`)).status, 404);
    await expectNewDocument(room);
    await expectDeleted(openCopies());
    await expectStored("xxxxxx", b, room);
  });
}

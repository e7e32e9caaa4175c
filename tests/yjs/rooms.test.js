// Rooms on a healthy cluster: edits, presence, and clients that misbehave.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";
import WebSocket from "ws";
import { WebsocketProvider } from "y-websocket";
import * as Y from "yjs";
import { Cluster, ROOT } from "../common/cluster.mjs";
import { Network } from "../common/network.mjs";
import { until } from "../common/processes.mjs";
import {
  closeCodeAfter,
  documentOf,
  Editor,
  expectStored,
  insertion,
  metric,
  openSocket,
  request,
  requestDocument,
  seededRandom,
  send,
  setTable,
  storedUpdate,
  syncMessage,
} from "./clients.js";

/** Longer than the period of a room's announcements, so that it covers all periodic work. */
const IDLE_WINDOW_MS = 6_000;

let cluster;
let a;
let b;
let c;

before(async () => {
  cluster = await Cluster.start({ network: new Network(10) });
  [a, b, c] = cluster.nodes;
  await cluster.waitUntilHealthy();
  await setTable(a, "docs");
});
after(() => cluster?.stop());

test("clients see each other's edits and presence across nodes", async () => {
  const room = "team/über%20view";
  const editors = await Promise.all([a, a, b, c].map((node) => Editor.open(node, room)));
  const expectNames = (names) =>
    until(`${names} are present`, () => editors.every((editor) => `${editor.names}` === names));
  let text = "";
  for (const [index, editor] of editors.entries()) {
    editor.provider.awareness.setLocalState({ name: `u${index}` });
    editor.append(`${index}`);
    text += index;
    for (const other of editors) await other.expectText(text);
  }
  await expectNames("u0,u1,u2,u3");
  await expectStored("0123", b, "team/über view");
  assert.deepEqual([await metric(a, "kinfold_yjs_rooms"), await metric(a, "kinfold_yjs_sockets")], [1, 2]);
  assert.equal(await metric(a, "kinfold_yjs_updates_total"), 2);

  // The client says no goodbye, and others would wait 30 seconds before they remove it themselves.
  const { provider } = editors.pop();
  const timedOut = [];
  editors[0].provider.awareness.on("change", (_, origin) => origin === "timeout" && timedOut.push(origin));
  provider.shouldConnect = false;
  provider.ws.terminate();
  await expectNames("u0,u1,u2");
  assert.deepEqual(timedOut, []);

  const late = await Editor.open(c, room);
  assert.equal(late.text.toString(), "0123");
  await until("the newcomer sees everyone", () => `${late.names}` === "u0,u1,u2");
  for (const editor of [...editors, late]) editor.destroy();
  await until("the room closes", async () => (await metric(a, "kinfold_yjs_rooms")) === 0);
});

test("a reconnected client sees the others before their periodic renewal", async () => {
  const editors = await Promise.all([a, a, b].map((node) => Editor.open(node, "returning")));
  for (const [index, { provider }] of editors.entries()) {
    clearInterval(provider.awareness._checkInterval);
    provider.awareness.setLocalState({ name: `u${index}` });
  }
  const expectEveryone = () => until("all are present", () => editors.every(({ names }) => names.length === 3));
  await expectEveryone();
  const [ann] = editors;
  for (const [index, node] of [a, c].entries()) {
    ann.moveTo(node);
    ann.provider.ws.terminate();
    await until("the client reconnects", () => ann.closes.length > index && ann.provider.synced);
    await expectEveryone();
  }
});

test("an idle room makes no reads, and still notices a write", async () => {
  const post = () => send(c, "POST", "tables/docs/items/idle/operations", insertion("x"));
  await post();
  const editors = await Promise.all([a, b].map((node) => Editor.open(node, "idle")));
  let [counts, changedAt] = ["", 0];
  await until("the nodes stop reading", async () => {
    const latest = await Promise.all(cluster.nodes.map((node) => metric(node, 'kinfold_quorums_total{outcome="met"}')));
    assert.ok(latest.some((count) => count > 0));
    if (`${latest}` !== counts) [counts, changedAt] = [`${latest}`, performance.now()];
    return performance.now() - changedAt > IDLE_WINDOW_MS;
  });
  await post();
  for (const editor of editors) await editor.expectText("xx");
});

test("an edit over HTTP reaches the clients, including a deletion", async () => {
  const editor = await Editor.open(a, "http");
  const doc = new Y.Doc();
  const post = () => send(b, "POST", "tables/docs/items/http/operations", Y.encodeStateAsUpdate(doc));
  doc.getText("text").insert(0, "posted");
  await post();
  await editor.expectText("posted");
  doc.getText("text").delete(4, 2);
  await post();
  await editor.expectText("post");
});

test("edits are stored in batches, even if their client leaves at once", async () => {
  const [socket, doc] = [await openSocket(a, "brief"), new Y.Doc()];
  doc.on("update", (update) => socket.send(syncMessage(2, update)));
  for (let index = 0; index < 200; index += 1) doc.getText("text").insert(index, "x");
  socket.close();
  await expectStored("x".repeat(200), b, "brief");
  const { siblings } = await (await send(a, "GET", "tables/docs/items/brief?siblings=true")).json();
  assert.ok(Number(siblings[0].dot.match(/\d+$/)) < 100, siblings[0].dot);
});

test("offline edits are stored on reconnection", async () => {
  const [ann, bob] = [await Editor.open(a, "offline"), await Editor.open(b, "offline")];
  ann.append("one two");
  await bob.expectText("one two");
  bob.provider.disconnect();
  bob.text.delete(0, 4);
  ann.append(" three");
  bob.provider.connect();
  for (const editor of [ann, bob]) await editor.expectText("two three");
  await expectStored("two three", c, "offline");
});

test("a client that disconnects on `sync` has sent its offline edits", async () => {
  for (const node of [a, a, b, b, c]) {
    const editor = new Editor(node, "upload", { doc: documentOf(insertion("x")) });
    editor.provider.once("sync", () => editor.destroy());
  }
  await expectStored("xxxxx", c, "upload");
});

test("a rate limit counts stored batches, and delays them without closing a socket", async () => {
  await setTable(a, "limited", { limits: { writes_per_second: 2 } });
  const [rooms, text] = [["one", "two", "three", "four"], "x".repeat(200)];
  const editors = await Promise.all(rooms.map((room) => Editor.open(a, room, { table: "limited" })));
  for (const editor of editors) for (const character of text) editor.append(character);
  for (const room of rooms) await expectStored(text, b, room, "limited");
  assert.deepEqual(editors.flatMap(({ closes }) => closes), []);
  const writes = await metric(a, 'kinfold_table_items_total{table="limited",action="write"}');
  assert.ok(writes >= rooms.length && writes < text.length, `${writes} writes`);
});

for (const [feature, room, options] of [
  ["subprotocols", "protocols", { protocols: ["yjs", "other"] }],
  ["its own parameters", "params", { params: { user: "ada", view: "wide" } }],
  ["a percent sign in the room's name", "100% done", {}],
]) {
  test(`a provider can use ${feature}`, async () => {
    const editor = await Editor.open(a, room, options);
    editor.append("accepted");
    editor.destroy();
    await expectStored("accepted", b, room);
  });
}

test("a message of an unknown type is ignored", async () => {
  const editor = await Editor.open(a, "unknown");
  editor.provider.ws.send(Uint8Array.of(9, 1, 2));
  editor.append("still open");
  await expectStored("still open", b, "unknown");
  assert.deepEqual(editor.closes, []);
});

test("a malformed or oversized message closes only its socket", async () => {
  const [ann, bob] = [await Editor.open(a, "shared"), await Editor.open(b, "shared")];
  for (const [message, code] of [
    ["text", 1007],
    [Uint8Array.of(0), 1007],
    [syncMessage(2, insertion("cut off").slice(0, -4)), 1007],
    [syncMessage(0, Uint8Array.of(200, 200, 200, 1)), 1007],
    [Uint8Array.of(1, 5, 1, 7, 1, 1, "{".charCodeAt(0)), 1007],
    [syncMessage(2, insertion("x".repeat(2 << 20))), 1009],
    [syncMessage(2, new Uint8Array(18 << 20)), 1009],
  ]) {
    const socket = await openSocket(a, "shared");
    // After a rejection, the room waits for a new client's edits before it handles its request.
    socket.send(syncMessage(1, Y.encodeStateAsUpdate(new Y.Doc())));
    assert.equal(await closeCodeAfter(socket, message), code);
  }
  ann.append("unharmed");
  await bob.expectText("unharmed");
  await expectStored("unharmed", c, "shared");
  assert.deepEqual([...ann.closes, ...bob.closes], []);
});

test("mutated updates are rejected, or leave a document that new clients can load", async () => {
  const random = seededRandom();
  const doc = Object.assign(new Y.Doc(), { clientID: 5 });
  doc.getText("text").insert(0, "a🍎b", { bold: true });
  doc.getText("text").delete(0, 1);
  doc.getMap("map").set("k", Y.Array.from([1, { a: "b" }, Uint8Array.of(1)]));
  const messages = [syncMessage(2, Y.encodeStateAsUpdate(doc))];
  doc.on("update", (update) => messages.push(syncMessage(2, update)));
  doc.getText("text").insert(2, "é");
  doc.getText("text").delete(2, 1);
  let accepted = 0;
  for (let round = 0; round < 150; round += 1) {
    const mutated = messages[round % messages.length].slice();
    mutated[random(mutated.length)] = random(2) ? random(12) : random(256);
    const socket = await openSocket(a, `fuzz-${round}`);
    socket.send(mutated);
    const reply = await requestDocument(socket);
    socket.close();
    if (reply === 1007) continue;
    accepted += 1;
    const label = Buffer.from(mutated).toString("hex");
    assert.ok(reply instanceof Uint8Array, `${label}: closed with ${reply}`);
    assert.doesNotThrow(() => documentOf(reply), label);
  }
  assert.ok(accepted > 10 && accepted < 140, `${accepted} accepted`);
});

test("a client that stops reading is disconnected, and delays no other client", async () => {
  const [writer, reader] = [await Editor.open(a, "slow"), await Editor.open(a, "slow")];
  (await openSocket(a, "slow")).pause();
  const { awareness } = writer.provider;
  const slowCount = () => metric(a, 'kinfold_yjs_closed_sockets_total{cause="too_slow"}');
  await until("the client is disconnected", async () => {
    for (let index = 0; index < 16; index += 1) {
      const name = `${reader.names}+`.slice(-50) + index;
      awareness.setLocalState({ name, padding: "x".repeat(60_000) });
      await until("the others keep up", () => `${reader.names}` === name);
    }
    return (await slowCount()) === 1;
  });
  assert.deepEqual([...writer.closes, ...reader.closes], []);
});

test("an edit that cannot be stored closes its socket, and reaches no other client", async () => {
  await setTable(a, "small", { max_value_bytes: "100KiB" });
  const open = (node) => Editor.open(node, "note", { table: "small" });
  const [ann, bob] = [await open(a), await open(b)];
  const text = "x".repeat(60_000);
  ann.append(text);
  await expectStored(text, a, "note", "small");
  ann.append(text);
  await ann.expectClose(1009, /limit/);
  ann.destroy();
  await bob.expectText(text);

  await setTable(a, "small", { max_value_bytes: "100KiB", read_only: true });
  bob.append("!");
  await bob.expectClose(1008, /read.only/);
  assert.equal((await open(c)).text.toString(), text);
});

test("edits are stored again once an oversized paste is undone", async () => {
  const [ann, bob] = [await Editor.open(a, "paste"), await Editor.open(b, "paste")];
  ann.append("before");
  // The undo manager keeps the paste for a redo, so every later upload includes it.
  const history = new Y.UndoManager(ann.text);
  ann.text.insertEmbed(ann.text.length, { image: "x".repeat(1_200_000) });
  await ann.expectClose(1009, /limit/);
  history.undo();
  ann.append(" and after");
  await expectStored("before and after", c, "paste");
  await bob.expectText("before and after");
  assert.deepEqual([bob.text.length, bob.closes], [ann.text.length, []]);
});

for (const [table, settings, code] of [
  ["full", { max_value_bytes: "100KiB" }, 1009],
  ["frozen", { read_only: true }, 1008],
]) {
  test(`a client that a ${table} table rejects does not sync again, so it backs off`, async () => {
    const text = "x".repeat(60_000);
    await setTable(a, table, { ...settings, read_only: false });
    await send(a, "POST", `tables/${table}/items/note/operations`, insertion(text));
    await setTable(a, table, settings);
    const editor = await Editor.open(a, "note", { table });
    let syncCount = 0;
    editor.provider.on("sync", (isSynced) => (syncCount += Number(isSynced)));
    editor.append(text);
    await until("the client is rejected three times", () => editor.closes.length >= 3);
    assert.deepEqual(new Set(editor.closes.map((event) => event.code)), new Set([code]));
    assert.equal(syncCount, 0);
    assert.equal(editor.provider.wsUnsuccessfulReconnects, editor.closes.length);
    assert.equal((await Editor.open(a, "note", { table })).text.toString(), text);
  });
}

test("a client with an old copy and no edits can open a read-only table", async () => {
  await setTable(a, "archive");
  const doc = documentOf(insertion("one two three"));
  doc.getText("text").delete(0, 4);
  const oldCopy = documentOf(Y.encodeStateAsUpdate(doc));
  doc.getText("text").delete(0, 4);
  await send(a, "POST", "tables/archive/items/note/operations", Y.encodeStateAsUpdate(doc));
  await setTable(a, "archive", { read_only: true });
  const editor = await Editor.open(a, "note", { table: "archive", doc: oldCopy });
  assert.equal(editor.text.toString(), "three");
  // The room responds only after it has handled the client's upload, which repeats a deletion.
  editor.provider.synced = false;
  editor.provider.ws.send(syncMessage(0, Y.encodeStateVector(oldCopy)));
  await until("the room responds", () => editor.provider.synced || editor.closes.length > 0);
  assert.deepEqual(editor.closes, []);
});

test("deleting the item or the table closes the sockets", async () => {
  await setTable(a, "doomed");
  const open = (node) => Editor.open(node, "note", { table: "doomed" });
  const editors = [await open(a), await open(b)];
  editors[0].append("draft");
  await expectStored("draft", c, "note", "doomed");
  await editors[1].expectText("draft");
  await send(c, "DELETE", "tables/doomed/items/note");
  for (const editor of editors) await editor.expectClose(4404, /deleted/);
  assert.equal((await request(c, "GET", "tables/doomed/items/note")).status, 404);

  const fresh = await open(b);
  assert.equal(fresh.text.toString(), "");
  await send(c, "DELETE", "tables/doomed?confirm=doomed");
  await fresh.expectClose(4404, /no_such_table/);
});

test("the handshake says what is wrong", async () => {
  await send(a, "PUT", "tables/texts", { reconciler: "text" });
  await setTable(a, "checked", { json_schema: { type: "object" } });
  for (const [options, status, detail] of [
    [{ table: "missing" }, 404, /table/],
    [{ table: "texts" }, 400, /not yjs/],
    [{ table: "checked" }, 400, /validation rules/],
    [{ headers: { origin: "https://example.com" } }, 403, /origin/],
  ]) {
    const response = await openSocket(a, "room", options);
    assert.equal(response.status, status);
    assert.match(response.detail, detail);
  }
  assert.match((await (await request(a, "GET", "tables/docs/yjs/room")).json()).detail, /Upgrade/);
});

test("a client of another protocol is disconnected with a reason", async () => {
  const socket = await openSocket(a, "minutes");
  socket.send(Buffer.from("\x07minutes\x02"));
  const [code, reason] = await once(socket, "close");
  assert.deepEqual([code, /y-websocket/.test(reason)], [1007, true]);
});

test("an author gets its edit back once that is stored", async () => {
  const socket = await openSocket(a, "acknowledged");
  await requestDocument(socket);
  const message = Buffer.from(syncMessage(2, insertion("saved")));
  const isAcknowledged = new Promise((resolve) => socket.on("message", (reply) => message.equals(reply) && resolve()));
  socket.send(message);
  await isAcknowledged;
  assert.equal(documentOf(await storedUpdate(b, "acknowledged")).getText("text").toString(), "saved");
});

test("writes through another node do not resend old deletions", async () => {
  const doc = new Y.Doc();
  doc.getText("text").insert(0, "ab".repeat(2_000));
  doc.getText("text").applyDelta(Array.from({ length: 2_000 }, () => [{ retain: 1 }, { delete: 1 }]).flat());
  const post = (update) => send(b, "POST", "tables/docs/items/pruned/operations", update);
  await post(Y.encodeStateAsUpdate(doc));
  const editor = await Editor.open(a, "pruned");
  let bytes = 0;
  editor.provider.ws.on("message", (message) => (bytes += message.byteLength));
  doc.on("update", post);
  for (let count = 0; count < 2; count += 1) {
    doc.getText("text").applyDelta([{ delete: 1 }, { insert: `${count}` }]);
    await editor.expectText(doc.getText("text").toString());
  }
  assert.ok(bytes < 1_000, `${bytes} bytes`);
});

test("the manual's provider stores a document", async (t) => {
  const [code] = readFileSync(`${ROOT}docs/yjs.md`, "utf8").match(/new WebsocketProvider.*/);
  class BrowserProvider extends WebsocketProvider {
    constructor(...args) {
      super(...args, { WebSocketPolyfill: WebSocket });
      t.after(() => this.destroy());
    }
  }
  const doc = new Y.Doc();
  new Function("ydoc", "WebsocketProvider", code.replace("127.0.0.1:8101", a.address))(doc, BrowserProvider);
  t.after(() => doc.destroy());
  doc.getText("text").insert(0, "hello");
  await expectStored("hello", b, "team/roadmap");
});

// Room tokens on a cluster that requires access keys.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { Cluster, KINFOLD } from "../common/cluster.mjs";
import { tempDir, until } from "../common/processes.mjs";
import { Editor, expectStored, openSocket, request, send, setTable } from "./clients.js";

const ORIGIN = "https://app.example.com";
let cluster;
let a;
let b;
let admin;

const bearer = (key) => ({ authorization: `Bearer ${key}` });

before(async () => {
  const secret = join(tempDir, "kinfold.secret");
  const kinfold = (...args) => execFileSync(KINFOLD, args, { encoding: "utf8", stdio: "pipe" });
  kinfold("access", "init", secret);
  const config = `[access]\nsecret_file = "${secret}"\nmode = "enforce"\norigins = ["${ORIGIN}"]`;
  cluster = await Cluster.start({ count: 2, config });
  [a, b] = cluster.nodes;
  const grant = ["--allow", "read,write,define,observe,grant:*", "--secret-file", secret];
  admin = bearer(kinfold("access", "create", "admin", ...grant, "--endpoint", a.url).match(/kf_\w+/));
  await cluster.waitUntilHealthy(admin);
  for (const table of ["docs", "other"]) await setTable(a, table, { n: 2 }, admin);
});
after(() => cluster?.stop());

const createKey = async (name, allow) =>
  (await send(a, "POST", "access/keys", { name, allow: [allow] }, admin)).json();

async function issue(room, access, { expires, headers = admin } = {}) {
  const response = await send(a, "POST", "tables/docs/yjs-tokens", { room, access, expires }, headers);
  return (await response.json()).token;
}

const openWith = (node, room, token) => Editor.open(node, room, { params: { token } });

test("a token opens its room on every node, and nothing else", async () => {
  const token = await issue("team/plan", "write");
  const [ann, bob] = [await openWith(a, "team/plan", token), await openWith(b, "team/plan", token)];
  ann.append("agreed");
  await bob.expectText("agreed");
  for (const [room, options, status] of [
    ["team/plan", {}, 401],
    [`team/plan2?token=${token}`, {}, 401],
    [`team?token=${token}`, {}, 401],
    [`team/plan?token=${token}`, { table: "other" }, 401],
    [`team/plan?token=${token.slice(0, -2)}`, {}, 401],
    [`team/plan?token=${token}`, { headers: { origin: "https://example.com" } }, 403],
    [`team/plan?token=${token}`, { headers: { origin: ORIGIN } }, undefined],
  ]) {
    assert.equal((await openSocket(b, room, options)).status, status, room);
  }
  assert.equal((await request(a, "GET", "tables/docs/items/team%2Fplan", undefined, bearer(token))).status, 401);
  for (const { dataDir } of cluster.nodes) {
    assert.ok(!readFileSync(`${dataDir}.log`, "utf8").includes(token.slice(0, -2)));
  }
});

test("a token grants no more than its key, and a reader's edits are discarded", async () => {
  const headers = bearer((await createKey("viewer", "read:docs/public%2F")).key);
  for (const body of [
    { room: "public/news", access: "write" },
    { room: "private", access: "read" },
  ]) {
    assert.equal((await request(a, "POST", "tables/docs/yjs-tokens", body, headers)).status, 403);
  }
  const reader = await openWith(a, "public/news", await issue("public/news", "read", { headers }));
  const writer = await openWith(a, "public/news", await issue("public/news", "write"));
  reader.append("forged");
  // A socket's messages are handled in order.
  reader.provider.awareness.setLocalState({ name: "reader" });
  await until("the reader is present", () => writer.names.length === 1);
  writer.append("news");
  await until("the reader follows", () => reader.text.toString().includes("news"));
  await expectStored("news", b, "public/news", "docs", admin);
  assert.equal(writer.text.toString(), "news");
});

test("sockets close when their key is revoked", async () => {
  const { id, key } = await createKey("backend", "read,write:docs");
  const token = await issue("revoked", "write", { headers: bearer(key) });
  const editor = await openWith(b, "revoked", token);
  await send(a, "DELETE", `access/keys/${id}`, undefined, admin);
  await editor.expectClose(1008, /revoked/);
  assert.equal((await openSocket(b, `revoked?token=${token}`)).status, 401);
});

test("sockets close when their token expires", async () => {
  // On a busy machine, a short-lived token can expire before the handshake.
  for (let seconds = 2; ; seconds *= 2) {
    const room = `expiring?token=${await issue("expiring", "read", { expires: `${seconds}s` })}`;
    const socket = await openSocket(a, room);
    if (socket.status === 401 && seconds < 60) continue;
    assert.match((await once(socket, "close")).join(), /^1008,.*expired/);
    assert.equal((await openSocket(a, room)).status, 401);
    return;
  }
});

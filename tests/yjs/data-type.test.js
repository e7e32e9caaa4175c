// The `yjs` data type over HTTP, compared with the reference implementation.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { join } from "node:path";
import { after, before, test } from "node:test";
import * as Y from "yjs";
import { Cluster, KINFOLD } from "../common/cluster.mjs";
import { tempDir } from "../common/processes.mjs";
import {
  documentOf,
  Editor,
  expectStored,
  insertion,
  request,
  seededRandom,
  send,
  setTable,
  storedUpdate,
} from "./clients.js";

let cluster;
let node;

before(async () => {
  cluster = await Cluster.start({ count: 1 });
  [node] = cluster.nodes;
  await setTable(node, "docs", { n: 1 });
});
after(() => cluster?.stop());

const apply = (room, update, table = "docs") =>
  send(node, "POST", `tables/${table}/items/${room}/operations`, update);

const content = (doc) => ({
  text: doc.getText("text").toDelta(),
  list: doc.getArray("list").toJSON(),
  map: doc.getMap("map").toJSON(),
  xml: doc.getXmlFragment("xml").toString(),
});

/** Makes one edit. Positions count UTF-16 code units, so some of them split a surrogate pair. */
function edit(doc, random) {
  const [text, list, map] = [doc.getText("text"), doc.getArray("list"), doc.getMap("map")];
  const xml = doc.getXmlFragment("xml");
  const range = ({ length }) => {
    const start = random(length + 1);
    return [start, Math.min(length - start, 1 + random(3))];
  };
  const values = [1.5, -(2 ** 40), { big: 2n ** 60n }, "é", null, { b: 1, a: [true] }, Uint8Array.of(7)];
  const edits = [
    () => text.insert(random(text.length + 1), ["ab", "日本", "🍎🍐", "x🍎y"][random(4)]),
    () => text.insert(random(text.length + 1), "word", { bold: true }),
    () => text.insertEmbed(random(text.length + 1), { image: "a.png", alt: "a" }),
    () => text.delete(...range(text)),
    () => text.format(...range(text), { link: random(2) ? { to: "b", rel: "a" } : null }),
    () => list.insert(random(list.length + 1), [values[random(values.length)], random(9)]),
    () => list.delete(...range(list)),
    () => map.set(`k${random(3)}`, random(2) ? values[random(values.length)] : new Y.Text("in")),
    () => map.forEach((value) => value instanceof Y.Text && value.insert(1, "n")),
    () => map.delete(`k${random(3)}`),
    () => {
      const element = new Y.XmlElement("p");
      element.setAttribute("level", `${random(3)}`);
      element.insert(0, [new Y.XmlText("text")]);
      xml.insert(random(xml.length + 1), [element]);
    },
    () => xml.delete(...range(xml)),
  ];
  edits[random(edits.length)]();
}

test("updates in any order, and repeated, give the document that Yjs computes", async () => {
  const random = seededRandom();
  for (let round = 0; round < 12; round += 1) {
    const updates = [];
    const docs = [1, 2, 3].map(() => {
      const doc = Object.assign(new Y.Doc(), { clientID: random(2 ** 31) * 2 });
      doc.on("update", (update, origin) => origin !== "peer" && updates.push(update));
      return doc;
    });
    for (let step = 0; step < 50; step += 1) {
      edit(docs[random(3)], random);
      if (random(3) === 0) Y.applyUpdate(docs[random(3)], Y.encodeStateAsUpdate(docs[random(3)]), "peer");
    }
    const delivered = updates.map((update, index) => ({ update, at: index + random(1 + round * 5) }));
    for (const { update } of delivered.sort((left, right) => left.at - right.at)) {
      await apply(`round-${round}`, update);
      if (random(8) === 0) await apply(`round-${round}`, update);
    }
    const expected = new Y.Doc();
    for (const update of updates) Y.applyUpdate(expected, update);
    const stored = documentOf(await storedUpdate(node, `round-${round}`));
    assert.deepEqual(content(stored), content(expected), `round ${round}`);
    assert.deepEqual(Y.encodeStateVector(stored), Y.encodeStateVector(expected));
  }
});

test("deleted content is discarded", async () => {
  const doc = new Y.Doc();
  const updates = [];
  doc.on("update", (update) => updates.push(update));
  for (let round = 0; round < 8; round += 1) {
    doc.getText("text").insert(0, "x".repeat(50_000));
    doc.getText("text").delete(1, 49_999);
  }
  for (const update of updates) await apply("churn", update);
  const { length } = await storedUpdate(node, "churn");
  assert.ok(length <= 2 * Y.encodeStateAsUpdate(doc).length, `${length} bytes`);
});

test("no request replaces or damages a document", async () => {
  const update = insertion("kept");
  await apply("guarded", update);
  const path = "tables/docs/items/guarded";
  for (const body of [update.slice(0, -3), Uint8Array.of(255, 255, 255, 255, 15), { add: 1 }]) {
    const response = await request(node, "POST", `${path}/operations`, body);
    assert.deepEqual([response.status, (await response.json()).code], [400, "bad_operation"]);
  }
  assert.equal((await request(node, "PUT", path, insertion("other"))).status, 405);
  assert.deepEqual(await storedUpdate(node, "guarded"), update);
  const view = await send(node, "GET", "tables/docs/yjs/guarded?view=json");
  assert.deepEqual(await view.json(), { text: "kept" });
});

/** Stores the document that `build` edits, and returns the text of its JSON view. */
async function viewOf(room, build) {
  const doc = new Y.Doc();
  doc.transact(() => build(doc));
  await apply(room, Y.encodeStateAsUpdate(doc));
  return (await send(node, "GET", `tables/docs/yjs/${room}?view=json`)).text();
}

test("the JSON view escapes XML text, values and names", async () => {
  const view = await viewOf("markup", (doc) => {
    const [element, typed, formatted] = [new Y.XmlElement("p><é"), new Y.XmlText(), new Y.XmlText()];
    doc.getXmlFragment("xml").push([element, typed, formatted]);
    for (const name of ["", "1 a", "_x0020_"]) element.setAttribute(name, 1);
    element.setAttribute("pos_x", '"<&\n');
    typed.insert(0, '<bold>"a"</bold>&amp;\0');
    typed.insertEmbed(0, { alt: "<" });
    formatted.insert(0, "a", { bold: {}, "i>": { "to=": '">' } });
    doc.getText("text").insert(0, "<b>&");
  });
  assert.deepEqual(JSON.parse(view), {
    text: "<b>&",
    xml: [
      '<p_x003E__x003C_é _x_="1" _x0031__x0020_a="1" _x005F_x0020_="1" pos_x="&quot;&lt;&amp;&#10;">' +
        "</p_x003E__x003C_é>",
      '{alt: &lt;}&lt;bold&gt;"a"&lt;/bold&gt;&amp;amp;\ufffd',
      '<bold><i_x003E_ to_x003D_="&quot;&gt;">a</i_x003E_></bold>',
    ],
  });
});

const DEPTH = 20_000;

const nest = (root, create) => {
  for (let level = 0, parent = root; level < DEPTH; level += 1, parent = parent.get(0)) {
    parent.push([create()]);
  }
};

/** A format and an embed with JSON that the view shows as its source text. */
const withJson = (value) => [
  (doc) => {
    doc.getText("a").insert(0, "text", { value });
    doc.getText("a").insertEmbed(0, { value });
  },
  JSON.stringify([
    JSON.stringify({ value }),
    { format: { value: JSON.stringify(value) } },
    "text",
    { format: { value: null } },
  ]),
];

/** For each unusual document, its edits and the view of its root. */
const UNUSUAL_DOCUMENTS = {
  values: [
    (doc) => doc.getArray("a").push([[NaN, Infinity, undefined, 2n ** 60n + 1n], Uint8Array.of(7)]),
    "[[null,null,null,1152921504606846977],[7]]",
  ],
  subdocuments: [(doc) => doc.getArray("a").push([new Y.Doc({ guid: "g" })]), '[{"guid":"g"}]'],
  "root attributes": [
    (doc) => {
      doc.getText("a").insert(0, "text");
      doc.getText("a").setAttribute("key", 1);
    },
    '{"attributes":{"key":1},"children":["text"]}',
  ],
  "shared types in XML, as in Lexical": [
    (doc) => {
      const [root, paragraph] = [doc.get("a", Y.XmlText), new Y.XmlText("line")];
      root.setAttribute("dir", "rtl");
      root.insertEmbed(0, paragraph);
      paragraph.insertEmbed(0, new Y.Map([["type", "text"]]));
    },
    '{"attributes":{"dir":"rtl"},"children":[[{"type":"text"},"line"]]}',
  ],
  "a list in an XML element, as in Yjs 14": [
    (doc) => {
      const list = new Y.XmlElement("ol");
      doc.getXmlFragment("a").push([list]);
      list.push([1, 2]);
    },
    '[{"name":"ol","attributes":{},"children":[1,2]}]',
  ],
  "a lone surrogate in JSON": withJson("\ud83d"),
  "a large integer in JSON": withJson(1e19),
  "deep JSON": withJson(JSON.parse("[".repeat(200) + "]".repeat(200))),
  "deep arrays": [
    (doc) => nest(doc.getArray("a"), () => new Y.Array()),
    "[".repeat(DEPTH + 1) + "]".repeat(DEPTH + 1),
  ],
  "deep XML": [
    (doc) => nest(doc.getXmlFragment("a"), () => new Y.XmlElement("p")),
    `["${"<p>".repeat(DEPTH)}${"</p>".repeat(DEPTH)}"]`,
  ],
  "a view above the size limit": [
    (doc) => doc.getXmlFragment("a").push([new Y.XmlElement(" ".repeat(700_000))]),
    `["<${"_x0020_".repeat(700_000)}></${"_x0020_".repeat(700_000)}>"]`,
  ],
};

for (const [name, [build, expected]] of Object.entries(UNUSUAL_DOCUMENTS)) {
  test(`the JSON view shows a document with ${name}`, async () => {
    const view = await viewOf(encodeURIComponent(name), build);
    assert.ok(view === `{"a":${expected}}`, view.slice(0, 200));
  });
}

test("the JSON view omits edits whose dependencies are missing", async () => {
  const doc = documentOf(insertion("missing"));
  const stateVector = Y.encodeStateVector(doc);
  doc.getText("text").insert(1, "pending");
  await apply("pending", Y.encodeStateAsUpdate(doc, stateVector));
  assert.equal(await viewOf("pending", (other) => other.getText("text").insert(0, "a")), '{"text":"a"}');
});

test("a restore reports later edits, and undoes them after a deletion", async () => {
  const kinfold = (...args) => {
    const result = spawnSync(KINFOLD, ["--endpoint", node.url, ...args], { encoding: "utf8" });
    assert.equal(result.status, 0, result.stderr);
    return result.stdout + result.stderr;
  };
  const backup = join(tempDir, "rollback.backup");
  const restore = (...args) =>
    kinfold("restore", backup, "--table", "rollback", "--key", "note", "--into", "rollback", ...args);
  await setTable(node, "rollback", { n: 1 });
  await apply("note", insertion("good"), "rollback");
  kinfold("backup", backup, "--table", "rollback");

  const editor = await Editor.open(node, "note", { table: "rollback" });
  editor.append(" and bad");
  await expectStored("good and bad", node, "note", "rollback");
  assert.match(restore(), /not restored.*`kinfold delete`/s);

  kinfold("delete", "rollback", "note");
  assert.match(restore(), /changed by an operation of \d+ bytes\n$/);
  await editor.expectClose(4404, /deleted/);
  await expectStored("good", node, "note", "rollback");
  assert.match(restore(), /is the same now\n$/);

  kinfold("delete", "rollback", "note");
  await apply("note", insertion("new"), "rollback");
  assert.match(restore("--dry-run"), /would be changed by .*, but keeps changes/);
});

test("documents survive a restore and an import", async () => {
  const kinfold = (...args) => execFileSync(KINFOLD, ["--endpoint", node.url, ...args], { stdio: "pipe" });
  const [backup, exported] = [join(tempDir, "docs.backup"), join(tempDir, "docs.jsonl")];
  await setTable(node, "saved", { n: 1 });
  await apply("note", insertion("backed up"), "saved");
  kinfold("backup", backup, "--table", "saved");
  kinfold("restore", backup, "--table", "saved", "--as", "restored");
  kinfold("export", "saved", exported);
  await setTable(node, "imported", { n: 1 });
  kinfold("import", "imported", exported, "--operations");
  await send(node, "DELETE", "tables/saved/items/note");
  const restoreItem = () => kinfold("restore", backup, "--table", "saved", "--key", "note", "--into", "saved");
  assert.match(`${restoreItem()}`, /changed by an operation/);
  assert.doesNotMatch(`${restoreItem()}`, /changed by/);
  for (const table of ["restored", "imported", "saved"]) {
    (await Editor.open(node, "note", { table })).append("!");
    await expectStored("backed up!", node, "note", table);
  }
});

// A collaborative text editor. Each window saves its full text with the causal context of the
// version it edited, and the `text` reconciler merges concurrent edits. See `serve.mjs` to run it.

import { Client } from "./client.js";
import { merge } from "./merge.js";
import nodes from "./nodes.js";

const area = document.querySelector("textarea");
const offline = document.querySelector("input");
const status = document.querySelector("[role=status]");
const name = new URLSearchParams(location.search).get("note") ?? "first";
const client = new Client(nodes);
const notes = client.table("texts");

/** The stored version on which the local text is based. */
let base = { text: "", context: undefined };
/** An unacknowledged save. It is retried unchanged, so that the server deduplicates it. */
let pendingSave;
/** Whether the server may have changes that this window has not read. */
let isBehind = true;
let wake = () => {};
const pause = (ms) => new Promise((done) => setTimeout(done, ms));

/** Shows the stored text, reapplies local edits made since `earlier`, and preserves the caret. */
function show(item, earlier) {
  base = { text: item.value ?? "", context: item.context };
  const { text, offsets } = merge(earlier, area.value, base.text);
  const [from, to] = [offsets[area.selectionStart], offsets[area.selectionEnd]];
  area.value = text;
  area.setSelectionRange(from, to);
  area.disabled = false;
}

async function save() {
  pendingSave ??= { text: area.value, idempotencyKey: crypto.randomUUID() };
  const { text, idempotencyKey } = pendingSave;
  try {
    // The returned context covers this window's text, but not concurrent edits.
    base = { text, context: await notes.put(name, text, { context: base.context, idempotencyKey }) };
  } catch (error) {
    if (error.code === "version_too_old") {
      // Nothing was stored. Move the edits to the current version, or recreate a deleted note.
      const item = await notes.get(name);
      if (item.value) show(item, base.text);
      else base = { text: "", context: item.context };
      pendingSave = undefined;
      return;
    }
    // Nothing was stored, so the next save may send newer text.
    if (error.code === "bad_operation") pendingSave = undefined;
    if (error.code !== "stored_before") throw error;
    // The text is stored, but there is no context for it: the save was a retry, or the context had
    // grown too long. Continue from a new read.
    show(await notes.get(name), text);
  }
  pendingSave = undefined;
}

async function read() {
  isBehind = false;
  const item = await notes.get(name);
  // Edits typed during the read must be saved first.
  if (area.value === base.text) show(item, base.text);
  else isBehind = true;
}

/** Runs saves and reads sequentially. */
async function synchronize() {
  for (;;) {
    const isChanged = pendingSave !== undefined || area.value !== base.text;
    const isIdle = offline.checked || !(isChanged || isBehind);
    status.textContent = offline.checked ? "Cut off" : isIdle ? "Saved" : isChanged ? "Saving" : "Reading";
    try {
      await (isIdle ? new Promise((done) => (wake = done)) : isChanged ? save() : read());
    } catch (error) {
      status.textContent = `Not saved yet, trying again: ${error.message}`;
      isBehind = true;
      await pause(1000);
    }
  }
}

/** Follows the change feed and triggers a read when the note changes. */
async function watchChanges() {
  for (;;) {
    try {
      const cursor = await notes.cursor().catch(async (error) => {
        if (error.code !== "no_such_table") throw error;
        await client.ensureTable("texts", { reconciler: "text", changes: "1d" });
        return notes.cursor();
      });
      isBehind = true;
      wake();
      for await (const change of notes.changes({ cursor, wait: "30s" })) {
        isBehind ||= change.partitionKey === name;
        wake();
      }
    } catch {
      // `synchronize` displays the error.
      await pause(1000);
    }
  }
}

area.oninput = offline.onchange = () => wake();
onbeforeunload = (event) => area.value === base.text || event.preventDefault();
synchronize();
watchChanges();

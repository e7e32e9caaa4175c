// A note that several windows edit. Each saves its whole text with the context of the version that it changed,
// and the nodes keep everybody's changes. `serve.mjs` says how to start it.

import { Client } from "./client.js";
import nodes from "./nodes.js";

const area = document.querySelector("textarea");
const cut = document.querySelector("input");
const status = document.querySelector("[role=status]");
const name = new URLSearchParams(location.search).get("note") ?? "first";
const client = new Client(nodes);
const notes = client.table("texts");

/** The version of which the text in this window is a changed copy. */
let base = { text: "", context: undefined };
/** A save that has had no answer. It is sent again as it is, so that it counts once. */
let unanswered;
/** Whether the nodes may have changes that this window lacks. */
let isBehind = true;
let wake = () => {};
const pause = (ms) => new Promise((done) => setTimeout(done, ms));

/** The one stretch in which two texts differ. */
function difference(old, text) {
  let [start, end] = [0, 0];
  while (start < old.length && old[start] === text[start]) start++;
  const most = Math.min(old.length, text.length) - start;
  while (end < most && old.at(-1 - end) === text.at(-1 - end)) end++;
  return { start, end: old.length - end, text: text.slice(start, text.length - end) };
}

/** Shows the nodes' version, with what was typed here since `earlier`. The caret stays at its word. */
function show(item, earlier) {
  base = { text: item.value ?? "", context: item.context };
  const [mine, theirs] = [difference(earlier, area.value), difference(earlier, base.text)];
  const growth = base.text.length - earlier.length;
  const moved = (place) => (place > theirs.start && place >= theirs.end ? place + growth : place);
  const [from, to] = [area.selectionStart, area.selectionEnd].map(moved);
  const at = moved(mine.start);
  area.value = base.text.slice(0, at) + mine.text + base.text.slice(at + mine.end - mine.start);
  area.setSelectionRange(from, to);
  area.disabled = false;
}

async function save() {
  unanswered ??= { text: area.value, idempotencyKey: crypto.randomUUID() };
  const { text, idempotencyKey } = unanswered;
  try {
    // The new context names this window's text, without what others have written meanwhile.
    base = { text, context: await notes.put(name, text, { context: base.context, idempotencyKey }) };
  } catch (error) {
    if (error.code !== "stored_before") throw error;
    show(await notes.get(name), text);
  }
  unanswered = undefined;
}

async function read() {
  isBehind = false;
  const item = await notes.get(name);
  // What was typed meanwhile is saved first.
  if (area.value === base.text) show(item, base.text);
  else isBehind = true;
}

/** Saves and reads, one at a time. */
async function keepInStep() {
  for (;;) {
    const isChanged = unanswered !== undefined || area.value !== base.text;
    const isIdle = cut.checked || !(isChanged || isBehind);
    status.textContent = cut.checked ? "Cut off" : isIdle ? "Saved" : isChanged ? "Saving" : "Reading";
    try {
      await (isIdle ? new Promise((done) => (wake = done)) : isChanged ? save() : read());
    } catch (error) {
      status.textContent = `Not saved yet, trying again: ${error.message}`;
      isBehind = true;
      await pause(1000);
    }
  }
}

/** Hears from the table's changes when the note is written. */
async function follow() {
  for (;;) {
    try {
      const cursor = await notes.cursor().catch(async (error) => {
        if (error.code !== "no_such_table") throw error;
        await client.makeTable("texts", { reconciler: "text", changes: "1d" });
        return notes.cursor();
      });
      isBehind = true;
      wake();
      for await (const change of notes.changes({ cursor, wait: "30s" })) {
        isBehind ||= change.partitionKey === name;
        wake();
      }
    } catch {
      // `keepInStep` says why.
      await pause(1000);
    }
  }
}

area.oninput = cut.onchange = () => wake();
onbeforeunload = (event) => area.value === base.text || event.preventDefault();
keepInStep();
follow();

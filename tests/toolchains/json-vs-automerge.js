// Checks that a `json` table merges non-overlapping edits as Automerge does. Each client edits its own
// fields at every depth, and its own range of a shared array, and saves the whole document.
//
//   [KINFOLD_SEED=1] [KINFOLD_RUNS=300] node json-vs-automerge.js TABLE_URL

import assert from 'node:assert/strict';
import * as Automerge from '@automerge/automerge';

/** @typedef {null | boolean | number | string | Json[] | { [key: string]: Json }} Json */
/** @typedef {{ [key: string]: any }} Fields */

const CLIENTS = ['ann', 'bob', 'eve'];
const firstSeed = Number(process.env.KINFOLD_SEED ?? 1);
const runs = Number(process.env.KINFOLD_RUNS ?? 300);

let state = 0;
let lastId = 0;

/** Returns a seeded random integer below `bound`. @param {number} bound */
function below(bound) {
  state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
  return Math.floor((state / 2 ** 32) * bound);
}

/** @param {number} depth @returns {Json} */
function randomValue(depth) {
  const children = () => Array.from({ length: below(4) }, () => randomValue(depth - 1));
  const scalars = [null, true, ++lastId, `text ${lastId}`];
  const kind = below(scalars.length + (depth > 0 ? 4 : 0));
  if (kind < scalars.length) return scalars[kind];
  return kind % 2 ? children() : Object.fromEntries(children().map((child, index) => [`k${index}`, child]));
}

/** Sets, removes or descends into a field or element. @param {Fields} parent @param {string | number} key */
function edit(parent, key) {
  const value = parent[key];
  if (Array.isArray(value) && below(4)) {
    const index = below(value.length + 1);
    if (index === value.length || below(2)) value.splice(index, 0, randomValue(1));
    else edit(value, index);
  } else if (typeof value === 'object' && value !== null && !Array.isArray(value) && below(4)) {
    edit(value, `k${below(4)}`);
  } else if (below(3)) {
    parent[key] = randomValue(2);
  } else if (Array.isArray(parent)) {
    parent.splice(Number(key), 1);
  } else {
    delete parent[key];
  }
}

/** Inserts or removes an element between the client's two markers. @param {Json[]} list @param {string} client */
function editRange(list, client) {
  const start = list.indexOf(`<${client}`) + 1;
  const length = list.indexOf(`${client}>`) - start;
  if (length > 0 && below(2)) list.splice(start + below(length), 1);
  else list.splice(start + below(length + 1), 0, ++lastId);
}

/** @param {string} url @param {RequestInit} [request] */
async function send(url, request) {
  const response = await fetch(url, request);
  if (!response.ok) assert.fail(`${url}: ${response.status} ${await response.text()}`);
  return response;
}

for (let seed = firstSeed; seed < firstSeed + runs; seed++) {
  [state, lastId] = [Math.imul(seed, 0x9e3779b1) >>> 0, 0];
  const fields = () => Object.fromEntries(CLIENTS.map((client) => [client, randomValue(3)]));
  const list = CLIENTS.flatMap((client) => [`<${client}`, ++lastId, ++lastId, `${client}>`]);
  /** @type {Automerge.Doc<Fields>} */
  const base = Automerge.from({ ...fields(), nested: { inner: fields() }, list });

  const url = `${process.argv[2]}/items/${seed}`;
  await send(url, { method: 'PUT', body: JSON.stringify(base) });
  const headers = { 'kinfold-context': (await send(url)).headers.get('kinfold-context') ?? '' };
  let merged = Automerge.clone(base);
  for (const client of CLIENTS) {
    const edited = Automerge.change(Automerge.clone(base), (draft) => {
      for (let count = 1 + below(8); count > 0; count--) {
        const place = below(3);
        if (place === 2) editRange(draft.list, client);
        else edit(place ? draft.nested.inner : draft, client);
      }
    });
    await send(url, { method: 'PUT', headers, body: JSON.stringify(edited) });
    merged = Automerge.merge(merged, edited);
  }

  const response = await send(url);
  const replay = `KINFOLD_SEED=${seed} KINFOLD_RUNS=1`;
  assert.equal(response.headers.get('kinfold-conflicts'), null, replay);
  const [actual, expected] = [await response.json(), JSON.parse(JSON.stringify(merged))];
  assert.deepEqual({ replay, document: actual }, { replay, document: expected });
}
console.log(`${runs} histories merged as in Automerge`);

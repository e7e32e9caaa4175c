// Saves two concurrent edits of a document with a long history, and prints a summary of their merge.
//
//   node edit.js ITEM_URL [KEYSTROKES]

import * as Automerge from '@automerge/automerge';

const [url, keystrokes = '30000'] = process.argv.slice(2);

/** @param {RequestInit} [request] */
async function send(request) {
  const response = await fetch(`${url}?timeout_ms=60000`, request);
  if (response.status >= 300) throw new Error(`${response.status}: ${response.headers.get('kinfold-reconcile-error') ?? (await response.text())}`);
  return new Uint8Array(await response.arrayBuffer());
}

let base = Automerge.from({ text: '' });
for (let index = 0; index < Number(keystrokes); index++) {
  base = Automerge.change(base, (draft) => Automerge.splice(draft, ['text'], index, 0, 'x'));
}
for (const writer of ['ann', 'bob']) {
  const edited = Automerge.change(Automerge.clone(base), (draft) => Object.assign(draft, { [writer]: true }));
  await send({ method: 'PUT', body: Automerge.save(edited) });
}
const { text, ann, bob } = Automerge.load(await send());
console.log(JSON.stringify({ length: text.length, ann, bob }));

/**
 * An item of a strict table: its one value, and what to do with it. A write names the state that the
 * reader has seen, so nobody's change is lost.
 */
import { ask, pathOf, send } from './api.js';
import { announce, facts, h, replace, state, table } from './dom.js';
import { plain, utf8 } from './text.js';
import { address, attempt, section } from './ui.js';
import { valueOfText } from './value.js';
import { operate, remove, takesOperations, writeOver } from './write.js';

/** @typedef {import('./types.js').Explanation} Explanation */
/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** @param {Explanation} explanation */
function nodes({ replicas, leader }) {
  const rows = replicas.map(({ node }) => [node, node === leader ? 'leads, and has answered' : '–']);
  const columns = [{ title: 'Node' }, { title: 'Part' }];
  const words = 'A majority of these nodes decides every write.';
  return section('Nodes', h('p', { class: 'muted' }, words), table('Nodes', columns, rows));
}

/**
 * The value as it is now, word for word.
 * @param {string} path
 * @param {AbortSignal} signal
 */
async function read(path, signal) {
  const response = await send(path, { signal, fine: [404] });
  const tag = response.headers.get('ETag');
  if (response.status === 404) return { tag: null };
  const type = response.headers.get('Content-Type') ?? '';
  const expires = response.headers.get('Kinfold-Expires') ?? '';
  const value = utf8(new Uint8Array(await response.arrayBuffer()));
  return { value, type, expires, tag };
}

/**
 * @param {View} view
 * @param {Table} definition
 * @param {string[]} keys
 * @param {Element} place
 */
export async function showStrict(view, definition, keys, place) {
  const { signal } = view;
  const { name } = definition;
  const path = pathOf(name, keys);
  const [now, explanation, isDataType] = await Promise.all([
    read(path, signal),
    /** @type {Promise<Explanation>} */ (ask(`${path}?explain=true`, { signal })),
    takesOperations(definition, signal),
  ]);
  const isThere = now.tag !== null;
  const words = isThere ? 'One value, the same for everybody' : 'There is no such item';
  announce(words);
  const problems = h('div');
  const again = async () => {
    await showStrict(view, definition, keys, place);
    document.getElementById('again')?.focus();
  };
  const write = isDataType
    ? h(
        'button',
        { onclick: () => operate(name, keys, definition.reconciler ?? '') },
        'Send an operation…',
      )
    : h(
        'button',
        { onclick: () => writeOver(name, keys, { ...now, context: null, versions: 1 }) },
        isThere ? 'Change…' : 'Write…',
      );
  const deletion = h('button', { onclick: () => remove(name, keys, null, now.tag) }, 'Delete…');
  // A table of the DynamoDB API is written through that API alone.
  const isOwn = definition.api !== 'dynamodb';
  const buttons = h(
    'div',
    { class: 'buttons' },
    isOwn && write,
    isOwn && isThere && deletion,
    h(
      'button',
      { id: 'again', onclick: () => void attempt(problems, 'The item was not read', again) },
      'Read again',
    ),
    h('a', { href: address(['cluster'], { table: name, key: keys[0] ?? null }) }, 'Where it lies'),
  );
  const value =
    typeof now.value === 'string'
      ? valueOfText(now.value, now.type)
      : isThere && h('p', { class: 'muted' }, 'Bytes that are no text.');
  const answer = section(
    'What clients get',
    h('div', { class: 'lead' }, state(isThere ? 'good' : 'idle', words)),
    value,
    h('p', { class: 'story' }, plain(explanation.story)),
    facts([['Version', explanation.version ? String(explanation.version) : null]]),
  );
  replace(place, buttons, problems, answer, nodes(explanation));
}

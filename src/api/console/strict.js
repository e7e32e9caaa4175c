/**
 * The item page for strict tables. Edits are conditional on the ETag of the displayed value, which
 * prevents lost updates.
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
  const rows = replicas.map(({ node }) => [node, node === leader ? 'leader' : '–']);
  const columns = [{ title: 'Node' }, { title: 'Role' }];
  const words = 'A write commits once a majority of these nodes has stored it.';
  return section('Raft group', h('p', { class: 'muted' }, words), table('Raft group', columns, rows));
}

/**
 * Reads an item's exact value and ETag. The ETag is null if the item does not exist.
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
  const words = isThere ? 'Latest committed value' : 'Item not found';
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
        'Apply operation…',
      )
    : h(
        'button',
        { onclick: () => writeOver(name, keys, { ...now, context: null, versions: 1 }) },
        isThere ? 'Edit…' : 'Create…',
      );
  const deletion = h('button', { onclick: () => remove(name, keys, null, now.tag) }, 'Delete…');
  // DynamoDB tables can only be written through the DynamoDB API.
  const isOwn = definition.api !== 'dynamodb';
  const buttons = h(
    'div',
    { class: 'buttons' },
    isOwn && write,
    isOwn && isThere && deletion,
    h(
      'button',
      { id: 'again', onclick: () => void attempt(problems, 'Failed to load the item', again) },
      'Refresh',
    ),
    h('a', { href: address(['cluster'], { table: name, key: keys[0] ?? null }) }, 'Locate on the ring'),
  );
  const value =
    typeof now.value === 'string'
      ? valueOfText(now.value, now.type)
      : isThere && h('p', { class: 'muted' }, 'Binary data.');
  const answer = section(
    'Read result',
    h('div', { class: 'lead' }, state(isThere ? 'good' : 'idle', words)),
    value,
    h('p', { class: 'story' }, plain(explanation.story)),
    facts([['Version', explanation.version ? String(explanation.version) : null]]),
  );
  replace(place, buttons, problems, answer, nodes(explanation));
}

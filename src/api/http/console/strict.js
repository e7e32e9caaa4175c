/**
 * The item page for strict tables. Edits are conditional on the ETag of the displayed value, which
 * prevents lost updates.
 */
import { fetchJson, apiPath, send } from './api.js';
import { announce, definitionList, h, replace, statusBadge, table } from './dom.js';
import { renderText, decodeUtf8 } from './text.js';
import { routeUrl, runOrShowError, section } from './ui.js';
import { renderTextValue } from './value.js';
import { openOperationDialog, openDeleteDialog, usesDataType, openEditDialog } from './write.js';

/** @typedef {import('./types.js').Explanation} Explanation */
/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** @param {Explanation} explanation */
function renderRaftGroup({ replicas, leader }) {
  // The node may not know the leader, for example during an election.
  const otherRole = leader ? 'follower' : 'unknown';
  const rows = replicas.map(({ node }) => [node, node === leader ? 'leader' : otherRole]);
  const columns = [{ title: 'Node' }, { title: 'Role' }];
  const message = 'A write commits once a majority of these nodes has stored it.';
  return section(
    'Raft group',
    h('p', { class: 'muted' }, message),
    table('Raft group', columns, rows),
  );
}

/**
 * Reads an item's exact value and ETag. The ETag is null if the item does not exist.
 * @param {string} path
 * @param {AbortSignal} signal
 */
async function readItem(path, signal) {
  const response = await send(path, { signal, allowedStatuses: [404] });
  const tag = response.headers.get('ETag');
  if (response.status === 404) return { tag: null };
  const type = response.headers.get('Content-Type') ?? '';
  const expires = response.headers.get('Kinfold-Expires') ?? '';
  const value = decodeUtf8(new Uint8Array(await response.arrayBuffer()));
  return { value, type, expires, tag };
}

/**
 * @param {View} view
 * @param {Table} definition
 * @param {string[]} keys
 * @param {Element} container
 */
export async function showStrictItem(view, definition, keys, container) {
  const { signal } = view;
  const { name } = definition;
  const path = apiPath(name, keys);
  const [current, explanation, isDataType] = await Promise.all([
    readItem(path, signal),
    /** @type {Promise<Explanation>} */ (fetchJson(`${path}?explain=true`, { signal })),
    usesDataType(definition, signal),
  ]);
  const exists = current.tag !== null;
  const message = exists ? 'Latest committed value' : 'Item not found';
  announce(message);
  const problems = h('div');
  const refresh = async () => {
    await showStrictItem(view, definition, keys, container);
    document.getElementById('again')?.focus();
  };
  const writeButton = isDataType
    ? h(
        'button',
        { onclick: () => openOperationDialog(name, keys, definition.reconciler ?? '') },
        'Apply operation…',
      )
    : h(
        'button',
        {
          onclick: () => openEditDialog(name, keys, { ...current, expires: 'keep', context: null, siblingCount: 1 }),
        },
        exists ? 'Edit…' : 'Create…',
      );
  const deleteButton = h(
    'button',
    { onclick: () => openDeleteDialog(name, keys, null, current.tag) },
    'Delete…',
  );
  // DynamoDB tables can only be written through the DynamoDB API.
  const isWritable = definition.api !== 'dynamodb';
  const buttons = h(
    'div',
    { class: 'buttons' },
    isWritable && writeButton,
    isWritable && exists && deleteButton,
    h(
      'button',
      {
        id: 'again',
        onclick: () => void runOrShowError(problems, 'Failed to load the item', refresh),
      },
      'Refresh',
    ),
    h(
      'a',
      { href: routeUrl(['cluster'], { table: name, key: keys[0] ?? null }) },
      'Locate on the ring',
    ),
    definition.history &&
      h(
        'a',
        { href: routeUrl(['tables', encodeURIComponent(name), 'history'], { of: keys[0] }) },
        'Show history',
      ),
  );
  const value =
    typeof current.value === 'string'
      ? renderTextValue(current.value, current.type)
      : exists && h('p', { class: 'muted' }, 'Binary data.');
  const resultSection = section(
    'Read result',
    h('div', { class: 'lead' }, statusBadge(exists ? 'good' : 'idle', message)),
    value,
    h('p', { class: 'story' }, renderText(explanation.story)),
    definitionList([['Version', explanation.version ? String(explanation.version) : null]]),
  );
  replace(container, buttons, problems, resultSection, renderRaftGroup(explanation));
}

/**
 * The item page for strict tables. Edits are conditional on the version that was read, which
 * prevents lost updates.
 */
import { fetchJson, apiPath } from './api.js';
import { announce, definitionList, h, replace, statusBadge, table } from './dom.js';
import { readItem } from './item-api.js';
import { renderText, renderTime } from './text.js';
import { routeUrl, runOrShowError, section } from './ui.js';
import { downloadButton, renderBytesValue } from './value.js';
import { writeButtons } from './write.js';

/** @typedef {import('./types.js').Explanation} Explanation */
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
 * @param {View} view
 * @param {import('./item-api.js').ItemRef} item
 * @param {Element} container
 */
export async function showStrictItem(view, item, container) {
  const { signal } = view;
  const { keys } = item;
  const { name } = item.table;
  const [current, explanation] = await Promise.all([
    readItem(item, signal),
    /** @type {Promise<Explanation>} */ (
      fetchJson(`${apiPath(name, keys)}?explain=true`, { signal })
    ),
  ]);
  const { exists, value, expires } = current;
  const message = exists ? 'Latest committed value' : 'Item not found';
  announce(message);
  const problems = h('div');
  const refresh = async () => {
    await showStrictItem(view, item, container);
    document.getElementById('again')?.focus();
  };
  const buttons = h(
    'div',
    { class: 'buttons' },
    ...writeButtons(item, current, problems, signal),
    value && downloadButton(value.bytes, keys),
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
    item.table.history &&
      h(
        'a',
        { href: routeUrl(['tables', encodeURIComponent(name), 'history'], { of: keys[0] }) },
        'Show history',
      ),
  );
  const resultSection = section(
    'Read result',
    h('div', { class: 'lead' }, statusBadge(exists ? 'good' : 'idle', message)),
    value && renderBytesValue(value.bytes, value.type),
    h('p', { class: 'story' }, renderText(explanation.story)),
    definitionList([
      ['Version', explanation.version ? String(explanation.version) : null],
      ['Content type', value && renderText(value.type)],
      ['Expires', expires && renderTime(expires)],
    ]),
  );
  replace(container, buttons, problems, resultSection, renderRaftGroup(explanation));
}

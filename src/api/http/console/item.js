/**
 * The item page: the value that reads return, the item's siblings and the state of each replica.
 */
import { fetchCapabilities, fetchJson, hasDotSegment, apiPath, Problem, send } from './api.js';
import { fetchConflicts, renderConflicts } from './conflicts.js';
import { announce, definitionList, h, replace, statusBadge, table } from './dom.js';
import { readItem } from './item-api.js';
import { renderConflictBadge } from './items.js';
import {
  formatBytes,
  decodeKey,
  pluralize,
  digest,
  encodeKey,
  formatDuration,
  renderKeys,
  keyText,
  formatNumber,
  renderText,
  renderTime,
} from './text.js';
import { showStrictItem } from './strict.js';
import { routeUrl, runOrShowError, heading, InputError, section, tableUrl } from './ui.js';
import { downloadButton, renderBytesValue, renderTextValue } from './value.js';
import { openEditDialog, writeButtons, writeKind } from './write.js';

/** @typedef {import('./types.js').ExplainedSibling} ExplainedSibling */
/** @typedef {import('./types.js').Explanation} Explanation */
/** @typedef {import('./item-api.js').ItemRef} ItemRef */
/** @typedef {import('./types.js').StoredSibling} StoredSibling */
/** @typedef {import('./ui.js').View} View */

/** The severity and label for each outcome of a read. */
const OUTCOMES = /** @type {{ [outcome: string]: ['good' | 'warn' | 'bad' | 'idle', string] }} */ ({
  value: ['good', 'Single value, no conflict'],
  folded: ['good', 'Siblings merged into one value'],
  rendered: ['good', 'Single state, no conflict'],
  deleted: ['idle', 'Deleted or expired'],
  absent: ['idle', 'Item not found'],
  siblings: ['warn', 'Conflict: the table has no reconciler'],
  unresolved: ['warn', 'Conflict: left unresolved by the module'],
  failed: ['bad', 'The module failed'],
  missing: ['warn', 'This node does not have the module yet'],
  overloaded: ['warn', 'Not merged: the node is overloaded'],
  quarantined: ['bad', 'The module is quarantined'],
  refused: ['bad', 'Too few replicas responded'],
});

/**
 * Renders the content of a Yjs document. Returns null if the table has no rooms, which render it.
 * @param {string} name
 * @param {string[]} keys
 * @param {AbortSignal} signal
 */
async function renderYjsDocument(name, keys, signal) {
  const path = `${apiPath(name)}/yjs/${keys.join('/')}?view=json`;
  const response = await send(path, { signal, allowedStatuses: [400, 404] });
  return response.ok ? renderTextValue(await response.text(), 'application/json') : null;
}

/**
 * Renders one sibling as a card.
 * @param {ExplainedSibling} sibling
 * @param {StoredSibling | undefined} stored
 * @param {string[]} unreadNodes the replicas whose state the read did not get
 * @param {{
 *   keys: string[], error: string | undefined, hideValue: boolean,
 *   onKeep: ((bytes: Uint8Array<ArrayBuffer>) => void) | null,
 * }} options `error` says why the siblings could not be read. `hideValue` is set if the page already
 *   shows this value
 */
function renderSibling(sibling, stored, unreadNodes, { keys, error, hideValue, onKeep }) {
  const { node, written_at: written, deleted, size_bytes: size, held_by: holders } = sibling;
  const origin = sibling.made_by_fold ? 'Merged on' : deleted ? 'Deleted via' : 'Written via';
  const title = h('h3', {}, `${origin} ${node}`);
  const unread = unreadNodes.length > 0 ? ` (not read: ${unreadNodes.join(', ')})` : '';
  const details = definitionList([
    ['Content type', deleted ? null : renderText((stored ?? sibling).content_type)],
    [stored?.rendered ? 'Stored size' : 'Size', deleted ? null : formatBytes(size)],
    ['Expires', stored?.expires ? renderTime(stored.expires) : null],
    ['Stored on', holders.join(', ') + unread],
    ['Dot', h('code', {}, sibling.dot)],
  ]);
  const bytes = typeof stored?.value === 'string' ? Uint8Array.fromBase64(stored.value) : null;
  const whyMissing = error ?? 'This sibling was overwritten while the page loaded. Refresh the item.';
  const showsValue = !hideValue && !deleted;
  const value = bytes
    ? renderBytesValue(bytes, stored?.content_type)
    : h('p', { class: 'muted' }, renderText(whyMissing));
  const buttons =
    showsValue &&
    bytes &&
    h(
      'div',
      { class: 'buttons' },
      onKeep && h('button', { onclick: () => onKeep(bytes) }, 'Resolve with this value…'),
      downloadButton(bytes, keys),
    );
  return h(
    'li',
    { class: 'sibling' },
    title,
    renderTime(written, { precise: true }),
    showsValue && value,
    details,
    buttons,
  );
}

/** @param {Explanation} explanation */
function renderReplicas({ replicas }) {
  const states = new Set(replicas.map((replica) => replica.state).filter(Boolean));
  const responseBadges = /** @type {{ [saw: string]: import('./dom.js').Child }} */ ({
    nothing: statusBadge('idle', 'no data'),
    failed: statusBadge('bad', 'failed'),
    silent: statusBadge('idle', 'not awaited'),
  });
  const rows = replicas.map((replica) => [
    replica.node,
    replica.primary ? 'primary' : 'fallback',
    replica.saw === 'state'
      ? pluralize(replica.siblings?.length ?? 0, 'sibling')
      : responseBadges[replica.saw],
    replica.state ? h('code', {}, replica.state.slice(0, 12)) : '–',
  ]);
  const columns = [
    { title: 'Node' },
    { title: 'Role' },
    { title: 'Response' },
    { title: 'State hash' },
  ];
  const message =
    states.size > 1
      ? 'The replicas differ. Read repair and anti-entropy will synchronize them.'
      : 'Replicas with the same state hash are in sync.';
  return section('Replicas', h('p', { class: 'muted' }, message), table('Replicas', columns, rows));
}

/**
 * Returns null for a read that the node has failed. The explanation of the read says why.
 * @param {unknown} error
 */
function ignoreExplainedFailure(error) {
  if (error instanceof Problem && error.status >= 500) return null;
  throw error;
}

/**
 * @param {View} view
 * @param {ItemRef} item
 * @param {Element} container
 */
async function showEventualItem(view, item, container) {
  const { signal } = view;
  const { keys } = item;
  const { name } = item.table;
  const path = apiPath(name, keys);
  const quorumParam = view.query.get('all') ? '&r=all' : '';
  const [explanation, stored, read] = await Promise.all([
    /** @type {Promise<Explanation>} */ (
      fetchJson(`${path}?explain=true${quorumParam}`, { signal })
    ),
    /** @type {Promise<{ siblings?: StoredSibling[], detail?: string }>} */ (
      fetchJson(`${path}?siblings=true`, { signal, allowedStatuses: [404, 500, 503] })
    ),
    readItem(item, signal, quorumParam.replace('&', '?')).catch(ignoreExplainedFailure),
  ]);
  const { siblings, outcome, reconciler, fuel, time_us: elapsedUs } = explanation;
  const listedSiblings = {
    exists: !['absent', 'deleted', 'refused'].includes(outcome),
    context: explanation.context ?? '',
    siblingCount: siblings.length,
  };
  // A write replaces what the page shows: the result of the read, or else the listed siblings.
  const seen = read && (read.value || !read.exists) ? read : listedSiblings;
  const problems = h('div');
  const buttons = h(
    'div',
    { class: 'buttons' },
    ...(seen.context ? writeButtons(item, seen, problems, signal) : []),
    read?.value && downloadButton(read.value.bytes, keys),
    h(
      'button',
      {
        id: 'again',
        onclick: () => void runOrShowError(container, 'Failed to load the item', refresh),
      },
      'Refresh',
    ),
    h(
      'a',
      { href: routeUrl(['cluster'], { table: name, key: keys[0] ?? null }) },
      'Locate on the ring',
    ),
  );
  const refresh = async () => {
    await showEventualItem(view, item, container);
    document.getElementById('again')?.focus();
  };
  const exact = read?.value;
  const isYjs = item.table.reconciler === 'yjs';
  const yjsDocument = isYjs && exact && (await renderYjsDocument(name, keys, signal));
  const value = yjsDocument || (exact && renderBytesValue(exact.bytes, exact.type));
  const listed = exact && item.table.document ? await fetchConflicts(item, signal) : null;
  const conflictCount = listed?.conflicts.length ?? 0;
  const [severity, message] =
    conflictCount > 0
      ? /** @type {const} */ (['warn', `The document has ${pluralize(conflictCount, 'conflict')}`])
      : (OUTCOMES[outcome] ?? ['idle', outcome]);
  announce(message);
  const resultSection = section(
    'Read result',
    h('div', { class: 'lead' }, statusBadge(severity, message)),
    value,
    explanation.reason && h('p', {}, 'Reason: ', renderText(explanation.reason)),
    h('p', { class: 'story' }, renderText(explanation.story)),
    definitionList([
      [
        'Reconciler',
        reconciler && typeof fuel === 'number'
          ? h('span', {}, reconciler.name, ' ', digest(reconciler.digest))
          : null,
      ],
      [
        'Cost',
        typeof fuel === 'number'
          ? `${formatNumber(fuel)} fuel, ${formatDuration(elapsedUs ?? 0)}`
          : null,
      ],
      ['Expires', read?.expires && renderTime(read.expires)],
    ]),
  );
  const sorted = [...siblings].sort((left, right) => (left.written_at < right.written_at ? -1 : 1));
  const unreadNodes = explanation.replicas
    .filter(({ saw }) => saw === 'silent' || saw === 'failed')
    .map(({ node }) => node);
  const storesValues = writeKind(item.table) === 'put' && !item.table.document;
  const canResolve = siblings.length > 1 && storesValues;
  const siblingCards = sorted.map((sibling) => {
    const storedSibling = stored.siblings?.find(({ dot }) => dot === sibling.dot);
    const type = (storedSibling ?? sibling).content_type;
    return renderSibling(sibling, storedSibling, unreadNodes, {
      keys,
      error: stored.detail,
      hideValue: Boolean(exact) && siblings.length === 1,
      onKeep: canResolve ? (bytes) => openEditDialog(item, listedSiblings, { bytes, type }) : null,
    });
  });
  replace(
    container,
    buttons,
    problems,
    resultSection,
    listed && renderConflicts(item, listed, refresh),
    siblingCards.length > 0 &&
      section(
        siblingCards.length === 1 ? 'Last write' : `${siblingCards.length} siblings`,
        siblingCards.length > 1 &&
          h(
            'p',
            { class: 'muted' },
            'These values were written concurrently. ',
            outcome === 'folded'
              ? 'The reconciler merges them for each read.'
              : 'To resolve the conflict, read the item and write it back with its causal context.',
          ),
        h('ol', { class: siblingCards.length > 1 ? 'siblings many' : 'siblings' }, ...siblingCards),
      ),
    renderReplicas(explanation),
    !quorumParam &&
      explanation.replicas.some(({ saw }) => saw === 'silent') &&
      h(
        'p',
        {},
        h('a', { href: `${location.hash.split('?')[0]}?all=1` }, 'Read from all replicas'),
      ),
  );
}

/**
 * Shows an item whose key is `.` or `..`, which browsers can only read in a batch request.
 * @param {View} view
 * @param {ItemRef} item
 * @param {Element} container
 */
async function showFromBatch({ signal }, item, container) {
  const read = await readItem(item, signal);
  const { exists, value, expires, siblingCount, conflictCount } = read;
  const problems = h('div');
  const withoutValue = exists ? `${pluralize(siblingCount, 'sibling')} in conflict` : 'Item not found';
  replace(
    container,
    h(
      'p',
      { class: 'muted' },
      'Browsers cannot use this key in a URL, so only the value is shown. Use “kinfold get --explain” for details.',
    ),
    h(
      'div',
      { class: 'buttons' },
      // Unmerged siblings are not shown, so no write may replace them.
      ...(exists && !value ? [] : writeButtons(item, read, problems, signal)),
      value && downloadButton(value.bytes, item.keys),
    ),
    problems,
    section(
      'Read result',
      renderConflictBadge({ conflicts: conflictCount }),
      value ? renderBytesValue(value.bytes, value.type) : withoutValue,
      definitionList([['Expires', expires && renderTime(expires)]]),
    ),
  );
}

/** @param {View} view */
export function showItem(view) {
  const { main, path, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  // Encode the keys again, because a browser gives a meaning to characters such as `\` and `#`.
  const keys = path.slice(3).map((key) => encodeKey(decodeKey(key)));
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const breadcrumbs = h(
    'p',
    { class: 'crumbs' },
    h('a', { href: routeUrl(['tables']) }, 'Tables'),
    ' / ',
    h('a', { href: tableUrl(name) }, renderText(name)),
    ' /',
  );
  replace(
    main,
    breadcrumbs,
    heading(h('span', { 'aria-label': keys.map(keyText).join(' / ') }, ...renderKeys(keys))),
    container,
  );
  void runOrShowError(container, 'Failed to load the item', async () => {
    const capabilities = await fetchCapabilities(name, signal);
    if (keys.length !== (capabilities.sort_keys ? 2 : 1)) {
      const expected = capabilities.sort_keys ? 'a partition key and a sort key' : 'one key';
      throw new InputError(`An item of this table has ${expected}. Check the URL.`);
    }
    const defaultView = capabilities.consistency === 'strict' ? showStrictItem : showEventualItem;
    const show = hasDotSegment(keys) ? showFromBatch : defaultView;
    await show(view, { table: capabilities, keys }, container);
  });
}

/**
 * The History tab, which pages through the retained changes of a strict table with their old and
 * new values.
 */
import { apiPath, fetchCapabilities, fetchJson, Problem, sendJson } from './api.js';
import { announce, definitionList, field, h, replace, table } from './dom.js';
import { itemLink } from './items.js';
import { compact } from './json.js';
import { tableHeading } from './tables.js';
import {
  encodeKey,
  formatNumber,
  itemKeys,
  keyInputValue,
  keyText,
  pluralize,
  renderText,
  renderTime,
} from './text.js';
import { confirmAction, dialog, reloadView, routeUrl, runOrShowError } from './ui.js';
import { preview, renderBytesValue, renderEmbeddedValue } from './value.js';

/** @typedef {import('./types.js').Change} Change */
/** @typedef {import('./types.js').Item} Item */
/** @typedef {import('./ui.js').View} View */

/** Changes per page. A filtered page can be longer, because a cursor cannot split a response. */
const PAGE_SIZE = 50;
/** Changes per request while filtering. The node cannot filter, so the console does. */
const FILTER_BATCH_SIZE = 500;
/** A filtered page ends after scanning this many changes, which bounds the load on the cluster. */
const MAX_SCANNED_CHANGES = 10_000;

const COLUMNS = [
  { title: 'Key' },
  { title: 'Time', number: true },
  { title: 'Change' },
  { title: 'Old value', wide: true },
  { title: 'New value', wide: true },
];

/** @param {Change} change */
function changeKind({ deleted, expired, old }) {
  if (deleted) return expired ? 'expired' : 'deleted';
  return old ? 'updated' : 'created';
}

/**
 * Renders the complete value on one side of a change.
 * @param {string} title
 * @param {Item | undefined} item
 */
function renderSide(title, item) {
  const { value, value_base64: encoded, content_type: type = null } = item ?? {};
  let content;
  if (encoded !== undefined) content = renderBytesValue(Uint8Array.fromBase64(encoded), type);
  else if (value !== undefined) content = renderEmbeddedValue({ value, content_type: type });
  else content = h('p', { class: 'muted' }, 'No value.');
  return h('div', {}, h('h3', {}, title), content);
}

/**
 * @param {string} name
 * @param {Change} change
 */
function openChangeDialog(name, change) {
  dialog(`Item ${changeKind(change)}`, (close) => [
    definitionList([
      ['Key', itemLink(name, change)],
      ['Time', renderTime(change.written_at, { precise: true })],
      ['Version', compact(change.version)],
      ['Transaction', change.transaction && h('code', {}, change.transaction)],
    ]),
    h(
      'div',
      { class: 'compare' },
      renderSide('Old value', change.old),
      renderSide('New value', change),
    ),
    h('div', { class: 'buttons' }, h('button', { onclick: close }, 'Close')),
  ]);
}

/**
 * Sorts changes by time, oldest first. The changes of one item keep their order, even if the clocks
 * of its successive leaders disagree.
 * @param {Change[]} changes
 */
function sortByTime(changes) {
  /** @type {Map<string, number>} */
  const latestByItem = new Map();
  const timed = changes.map((change) => {
    const key = itemKeys(change).join('/');
    const time = Math.max(Date.parse(change.written_at ?? '') || 0, latestByItem.get(key) ?? 0);
    latestByItem.set(key, time);
    return { change, time };
  });
  return timed.sort((left, right) => left.time - right.time).map(({ change }) => change);
}

/**
 * @param {string} name
 * @param {Change[]} changes
 */
function historyTable(name, changes) {
  const rows = sortByTime(changes).map((change) => [
    itemLink(name, change),
    renderTime(change.written_at, { distance: false }),
    h(
      'button',
      { class: 'pick', 'aria-haspopup': 'dialog', onclick: () => openChangeDialog(name, change) },
      changeKind(change),
    ),
    preview(change.old ?? {}),
    preview(change),
  ]);
  return table(`History of ${name}`, COLUMNS, rows, { class: 'history' });
}

/**
 * Reads one page of the history. The returned cursor is null at the end of the history.
 * @param {string} name
 * @param {{ cursor: string, partitionKey: string | null }} selection the key is percent-encoded
 * @param {AbortSignal} signal
 * @returns {Promise<{ changes: Change[], scannedCount: number, cursor: string | null }>}
 */
async function readPage(name, { cursor, partitionKey }, signal) {
  /** @type {Change[]} */
  const changes = [];
  let scannedCount = 0;
  while (changes.length < PAGE_SIZE && scannedCount < MAX_SCANNED_CHANGES) {
    const limit = partitionKey ? FILTER_BATCH_SIZE : PAGE_SIZE - changes.length;
    const params = new URLSearchParams({ every: 'true', cursor, limit: String(limit) });
    /** @type {{ items: Change[], cursor: string }} */
    const page = await fetchJson(`${apiPath(name)}/changes?${params}`, { signal });
    // Every response has a cursor, and a short page may only have reached a size limit.
    if (page.items.length === 0) return { changes, scannedCount, cursor: null };
    changes.push(
      ...page.items.filter((item) => !partitionKey || itemKeys(item)[0] === partitionKey),
    );
    scannedCount += page.items.length;
    cursor = page.cursor;
  }
  return { changes, scannedCount, cursor };
}

/**
 * Renders the form that filters the history by partition key.
 * @param {View} view
 */
function renderFilterForm({ path, query }) {
  const input = h('input', {
    id: 'key-input',
    autocomplete: 'off',
    autocapitalize: 'off',
    spellcheck: 'false',
    value: keyInputValue(query.get('of')),
  });
  const submit = (/** @type {Event} */ event) => {
    event.preventDefault();
    location.hash = routeUrl(path, { of: encodeKey(input.value) });
  };
  return h(
    'form',
    { class: 'line', role: 'search', onsubmit: submit },
    field('Partition key', input),
    h('button', { type: 'submit' }, 'Filter'),
  );
}

/**
 * Shows the page of the history that the URL selects.
 * @param {View} view
 * @param {string} name
 * @param {Element} container
 */
async function showPage({ path, query, signal }, name, container) {
  const partitionKey = query.get('of');
  const selection = { cursor: query.get('cursor') ?? 'start', partitionKey };
  const { changes, scannedCount, cursor } = await readPage(name, selection, signal);
  const scope = partitionKey
    ? ` with partition key ${keyText(partitionKey)}, of ${formatNumber(scannedCount)} scanned`
    : '';
  const rest = cursor ? ' (more may follow)' : query.has('cursor') ? ' (last page)' : '';
  const message = `${pluralize(changes.length, 'change')}${scope}${rest}.`;
  announce(message);
  replace(
    container,
    h('p', { class: 'muted' }, renderText(message)),
    (cursor || query.has('cursor')) &&
      h(
        'p',
        { class: 'muted' },
        'Each item’s changes are in order, but a later page can hold earlier changes to other items.',
      ),
    changes.length > 0 && historyTable(name, changes),
    cursor &&
      h(
        'nav',
        { class: 'pages', 'aria-label': 'Pages' },
        h('a', { href: routeUrl(path, { of: partitionKey, cursor }) }, 'Next page'),
      ),
  );
}

/**
 * Explains why the table has no history, and offers to enable it for a strict table.
 * @param {import('./types.js').Capabilities} table
 */
function renderEnablePrompt({ name, consistency }) {
  if (consistency !== 'strict') {
    return h('p', {}, 'This table keeps no history. Only strict tables can keep one.');
  }
  const enable = () => {
    const retention = h('input', { id: 'retention', value: '7d', autocomplete: 'off' });
    confirmAction({
      title: `Enable the history for ${name}?`,
      content: [
        h('p', {}, 'Every replica will store the old and the new value of each future change.'),
        field('Retention', retention, 'From 1m to 35d.'),
      ],
      submitLabel: 'Enable',
      errorTitle: 'Failed to update the table',
      action: async (signal) => {
        await sendJson('PATCH', apiPath(name), { history: retention.value.trim() }, signal);
        reloadView();
      },
    });
  };
  return h(
    'div',
    {},
    h('p', {}, 'The history is not enabled for this table.'),
    h('button', { onclick: enable }, 'Enable history…'),
  );
}

/** @param {View} view */
export function showHistory(view) {
  const { main, path, query, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  // The link is outside the results, so that it remains if the cursor has expired.
  const firstPage = h('a', { href: routeUrl(path, { of: query.get('of') }) }, 'First page');
  const form = renderFilterForm(view);
  const toolbar = h('div', {}, form, query.has('cursor') && h('p', {}, firstPage));
  replace(main, tableHeading(name, 'History'), toolbar, container);
  void runOrShowError(container, 'Failed to load the history', async () => {
    try {
      await showPage(view, name, container);
    } catch (error) {
      if (!(error instanceof Problem && error.code === 'no_changes_kept')) throw error;
      toolbar.remove();
      replace(container, renderEnablePrompt(await fetchCapabilities(name, signal)));
    }
  });
}

/**
 * The Items tab: paginated scans, queries by partition key, and key prefix search.
 */
import { fetchCapabilities, fetchJson, isCancelled, streamJsonLines, apiPath } from './api.js';
import { announce, field, h, replace, statusBadge, table } from './dom.js';
import { tableHeading } from './tables.js';
import {
  pluralize,
  renderKeys,

  itemKeys,
  keyText,
  formatNumber,
  encodeKey,
  renderTime,
} from './text.js';
import { routeUrl, runOrShowError, renderError, itemUrl } from './ui.js';
import { preview } from './value.js';
import { openTransactionDialog, openCreateDialog, writeKind } from './write.js';

/** @typedef {import('./types.js').Item} Item */
/** @typedef {import('./types.js').Page} Page */
/** @typedef {import('./types.js').Capabilities} Capabilities */
/** @typedef {import('./ui.js').View} View */

/** Items per page. Kept small for mobile screens and for tables with large values. */
const PAGE_SIZE = 50;
/** A prefix search stops after this many matches. */
const MAX_SEARCH_RESULTS = 200;
/** The minimum interval between progress updates during a search. */
const PROGRESS_INTERVAL_MS = 250;

/**
 * @param {string} name
 * @param {Item} item
 */
export function itemLink(name, item) {
  const keys = itemKeys(item);
  return h('a', { href: itemUrl(name, keys) }, ...renderKeys(keys));
}

/**
 * Renders the number of a JSON document's conflicts. Returns null if it has none.
 * @param {Item} item
 */
export function renderConflictBadge({ conflicts }) {
  return conflicts ? statusBadge('warn', pluralize(conflicts, 'conflict')) : null;
}

/** @param {Item} item */
export function renderItemPreview(item) {
  if (item.deleted) return h('span', { class: 'muted' }, item.expired ? 'expired' : 'deleted');
  if (item.conflict)
    return statusBadge('warn', `${pluralize(item.conflict.length, 'sibling')} in conflict`);
  const badge = renderConflictBadge(item);
  return badge ? h('span', {}, badge, ' ', preview(item)) : preview(item);
}

/**
 * @param {string} name
 * @param {Item[]} items
 */
export function itemsTable(name, items) {
  // Only the items of a strict table have versions, and they never have siblings.
  const isStrict = items.some((item) => item.version !== undefined);
  const columns = [
    { title: 'Key' },
    { title: 'Value', wide: true },
    ...(isStrict ? [] : [{ title: 'Siblings', number: true }]),
    { title: 'Last modified', number: true },
  ];
  const rows = items.map((item) => [
    itemLink(name, item),
    renderItemPreview(item),
    ...(isStrict ? [] : [formatNumber(item.siblings ?? 1)]),
    renderTime(item.written_at, { distance: false }),
  ]);
  return table(`Items in ${name}`, columns, rows, { class: 'items' });
}

/**
 * Returns the caption for a page of items, such as "50 items (more available)."
 * @param {View} view
 * @param {Item[]} items
 * @param {string | null} next
 */
function pageCaption({ query }, items, next) {
  const partitionKey = query.get('of');
  const scope = partitionKey === null ? '' : ` with partition key ${keyText(partitionKey)}`;
  if (items.length === 0) return `No items${scope}${query.get('cursor') ? ' on this page' : ''}.`;
  const rest = next ? ' (more available)' : query.get('cursor') ? ' (last page)' : '';
  return `${pluralize(items.length, 'item')}${scope}${rest}.`;
}

/**
 * Shows the page of items that the URL selects.
 * @param {View} view
 * @param {Capabilities} capabilities
 * @param {Element} container
 */
async function showPage(view, { name }, container) {
  const { path, query, signal } = view;
  const partitionKey = query.get('of');
  const source = partitionKey === null ? `${apiPath(name)}/items` : apiPath(name, [partitionKey]);
  // The prefix is already percent-encoded, and a `+` in it is literal.
  const prefix = query.get('prefix');
  const prefixParam = partitionKey !== null && prefix ? `&prefix=${prefix}` : '';
  /** @type {Item[]} */
  const items = [];
  let next = query.get('cursor');
  const message = h('p', { class: 'muted' }, 'Loading…');
  const rows = h('div');
  replace(container, message, rows);
  // A node returns a short page if it is busy or skips many tombstones, so keep fetching.
  do {
    const cursor = next ? `&cursor=${next}` : '';
    const limit = PAGE_SIZE - items.length;
    /** @type {Page} */
    const page = await fetchJson(`${source}?limit=${limit}${cursor}${prefixParam}`, { signal });
    items.push(...page.items);
    next = page.cursor;
    message.textContent = `${pluralize(items.length, 'item')} so far…`;
    if (page.items.length > 0) replace(rows, itemsTable(name, items));
  } while (next && items.length < PAGE_SIZE);
  message.textContent = pageCaption(view, items, next);
  announce(message.textContent);
  const filters = { of: partitionKey, prefix };
  const route = ['tables', path[1] ?? ''];
  container.append(
    h(
      'nav',
      { class: 'pages', 'aria-label': 'Pages' },
      query.get('cursor') && h('a', { href: routeUrl(route, filters) }, 'First page'),
      next && h('a', { href: routeUrl(route, { ...filters, cursor: next }) }, 'Next page'),
    ),
  );
}

/**
 * Scans the entire table for partition keys with a prefix, since no index covers them.
 * @param {View} view
 * @param {Capabilities} capabilities
 * @param {Element} container
 * @param {string} prefix
 */
async function search({ signal }, { name }, container, prefix) {
  const controller = new AbortController();
  signal.addEventListener('abort', () => controller.abort());
  const status = h('p', { role: 'status' }, 'Scanning keys…');
  const results = h('ul', { class: 'Matching keys', 'aria-label': 'Keys found' });
  const stop = h('button', { onclick: () => controller.abort() }, 'Stop');
  replace(container, h('div', { class: 'line' }, status, stop), results);
  let scannedCount = 0;
  let updatedAt = 0;
  let cursor = /** @type {string | null} */ ('');
  const progressText = () =>
    `${pluralize(results.children.length, 'key')} found, ${formatNumber(scannedCount)} scanned`;
  const finish = (/** @type {string} */ message) => {
    status.textContent = `${progressText()}${message}`;
    stop.remove();
    // The scan returns keys in ring order, so sort them for display.
    const names = [...results.children].map((element) => ({
      element,
      name: element.textContent ?? '',
    }));
    names.sort((left, right) => (left.name < right.name ? -1 : 1));
    results.append(...names.map(({ element }) => element));
  };
  try {
    while (cursor !== null) {
      const cursorParam = cursor ? `&cursor=${cursor}` : '';
      const path = `${apiPath(name)}/items?keys_only=true&background=true${cursorParam}`;
      for await (const line of streamJsonLines(path, { signal: controller.signal })) {
        if (line.cursor !== undefined) {
          cursor = line.cursor;
          continue;
        }
        scannedCount += 1;
        if (line.partition_key?.startsWith(prefix))
          results.append(h('li', {}, itemLink(name, line)));
        if (results.children.length >= MAX_SEARCH_RESULTS) {
          finish('. Result limit reached; use a longer prefix.');
          return;
        }
        if (performance.now() - updatedAt > PROGRESS_INTERVAL_MS) {
          updatedAt = performance.now();
          status.textContent = `${progressText()} so far…`;
        }
      }
    }
    finish('.');
  } catch (error) {
    if (signal.aborted) return;
    finish(isCancelled(error) ? ' (stopped).' : ' (failed).');
    if (!isCancelled(error)) container.append(renderError(error, 'Search failed'));
  }
}

/**
 * Renders the form for finding items by key or key prefix.
 * @param {View} view
 * @param {Capabilities} capabilities
 */
function renderSearchForm({ query, path }, { name, sort_keys: hasSortKeys }) {
  const route = ['tables', path[1] ?? ''];
  const partitionKey = query.get('of');
  const input = h('input', {
    id: 'key-input',
    autocomplete: 'off',
    autocapitalize: 'off',
    spellcheck: 'false',
    value: partitionKey === null ? query.get('begins') : keyText(partitionKey),
  });
  const sortInput = h('input', {
    id: 'prefix-input',
    autocomplete: 'off',
    autocapitalize: 'off',
    spellcheck: 'false',
    value: keyText(query.get('prefix') ?? '') === 'empty' ? '' : keyText(query.get('prefix') ?? ''),
  });
  const open = (/** @type {Event} */ event) => {
    event.preventDefault();
    const encodedKey = encodeKey(input.value);
    location.hash = hasSortKeys
      ? routeUrl(route, { of: encodedKey, prefix: encodeKey(sortInput.value) })
      : itemUrl(name, [encodedKey]);
  };
  const find = () => {
    location.hash = routeUrl(route, { begins: input.value });
  };
  return h(
    'form',
    { class: 'line', role: 'search', onsubmit: open },
    field(hasSortKeys ? 'Partition key' : 'Key', input),
    hasSortKeys && field('Sort key prefix', sortInput),
    h('button', { type: 'submit' }, hasSortKeys ? 'Query' : 'Open'),
    h('button', { type: 'button', onclick: find }, 'Search by key prefix'),
  );
}

/** @param {View} view */
export function showItems(view) {
  const { main, path, query, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const toolbar = h('div');
  replace(main, tableHeading(name, 'Items'), toolbar, container);
  void runOrShowError(container, 'Failed to load items', async () => {
    const capabilities = await fetchCapabilities(name, signal);
    const kind = writeKind(capabilities);
    const create =
      kind &&
      h(
        'div',
        { class: 'buttons' },
        h('button', { onclick: () => openCreateDialog(capabilities, kind) }, 'Create item…'),
        capabilities.consistency === 'strict' &&
          h('button', { onclick: () => openTransactionDialog(capabilities) }, 'Run transaction…'),
      );
    replace(toolbar, h('div', { class: 'apart' }, renderSearchForm(view, capabilities), create));
    const prefix = query.get('begins');
    if (prefix) await search(view, capabilities, container, prefix);
    else await showPage(view, capabilities, container);
  });
}

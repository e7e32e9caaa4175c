/**
 * The Items tab: scans and queries by partition key. The Indexes tab shares their filter, count and
 * pagination.
 */
import { fetchCapabilities, fetchJson, isCancelled, apiPath } from './api.js';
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
import { navigate, routeUrl, runOrShowError, itemUrl } from './ui.js';
import { preview } from './value.js';
import { openTransactionDialog, openCreateDialog, writeKind } from './write.js';

/** @typedef {import('./types.js').Item} Item */
/** @typedef {import('./types.js').Page} Page */
/** @typedef {import('./types.js').Capabilities} Capabilities */
/** @typedef {import('./ui.js').View} View */

/** Items per page. Kept small for mobile screens and for tables with large values. */
const PAGE_SIZE = 50;

/**
 * The items of a scan or query. `params` are percent-encoded `name=value` pairs, and `scope` is
 * the phrase that describes the selection in a caption.
 * @typedef {{ name: string, path: string, params: string[], scope?: string }} Selection
 */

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
function itemsTable(name, items) {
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
 * Fetches pages until the last one, or until `addPage` returns false or the user presses Stop.
 * Returns the cursor of the first page that is missing, or null.
 * @param {View} view
 * @param {Element} statusLine gets the Stop button once a second page is needed
 * @param {() => string} nextPath returns the path and query of the next request, without a cursor
 * @param {(page: any) => boolean} addPage
 */
async function followPages({ query, signal }, statusLine, nextPath, addPage) {
  const controller = new AbortController();
  const options = { signal: AbortSignal.any([signal, controller.signal]) };
  const stop = h('button', { onclick: () => controller.abort() }, 'Stop');
  let cursor = query.get('cursor');
  try {
    for (;;) {
      const cursorParam = cursor ? `&cursor=${encodeKey(cursor)}` : '';
      const page = await fetchJson(nextPath() + cursorParam, options);
      cursor = page.cursor;
      if (!addPage(page) || !cursor) return cursor;
      if (!stop.isConnected) statusLine.append(stop);
    }
  } catch (error) {
    if (signal.aborted || !isCancelled(error)) throw error;
    return cursor;
  } finally {
    stop.remove();
  }
}

/**
 * Returns the caption for a page of items, such as "50 items (more available)."
 * @param {View} view
 * @param {number} count
 * @param {string} scope
 * @param {string | null} next
 */
function pageCaption({ query }, count, scope, next) {
  if (next) {
    const state = count < PAGE_SIZE ? 'stopped' : 'more available';
    return `${pluralize(count, 'item')}${scope} (${state}).`;
  }
  if (count === 0) return `No items${scope}${query.get('cursor') ? ' on this page' : ''}.`;
  return `${pluralize(count, 'item')}${scope}${query.get('cursor') ? ' (last page)' : ''}.`;
}

/**
 * Shows the page of items at the URL's cursor.
 * @param {View} view
 * @param {Selection} selection
 * @param {Element} container
 */
async function showPage(view, { name, path, params, scope = '' }, container) {
  /** @type {Item[]} */
  const items = [];
  const message = h('span', { class: 'muted' }, 'Loading…');
  const statusLine = h('div', { class: 'buttons' }, message);
  const rows = h('div');
  replace(container, statusLine, rows);
  const nextPath = () => `${path}?${[`limit=${PAGE_SIZE - items.length}`, ...params].join('&')}`;
  // A node returns a short or empty page if it is busy or skips many items, so keep fetching.
  const next = await followPages(view, statusLine, nextPath, (/** @type {Page} */ page) => {
    items.push(...page.items);
    message.textContent = `${pluralize(items.length, 'item')} so far…`;
    if (page.items.length > 0) replace(rows, itemsTable(name, items));
    return items.length < PAGE_SIZE;
  });
  message.textContent = pageCaption(view, items.length, scope, next);
  announce(message.textContent);
  const pageUrl = (/** @type {string | null} */ cursor) =>
    routeUrl(view.path, { ...Object.fromEntries(view.query), cursor });
  container.append(
    h(
      'nav',
      { class: 'pages', 'aria-label': 'Pages' },
      view.query.get('cursor') && h('a', { href: pageUrl(null) }, 'First page'),
      next && h('a', { href: pageUrl(next) }, 'Next page'),
    ),
  );
}

/**
 * Shows the number of items.
 * @param {View} view
 * @param {Selection} selection
 * @param {Element} container
 */
async function showCount(view, { path, params, scope = '' }, container) {
  let total = 0;
  const message = h('span', {}, 'Counting…');
  const statusLine = h('div', { class: 'buttons' }, message);
  replace(container, statusLine);
  const nextPath = () => `${path}?${['count=true', ...params].join('&')}`;
  const next = await followPages(view, statusLine, nextPath, ({ count }) => {
    total += count;
    message.textContent = `${pluralize(total, 'item')} so far…`;
    return true;
  });
  const counted = `${pluralize(total, 'item')}${scope}`;
  message.textContent = next ? `At least ${counted} (stopped).` : `Counted ${counted}.`;
  announce(message.textContent);
}

/**
 * Applies the URL's filter to a selection, and shows a page of the items, their count or an error.
 * @param {View} view
 * @param {Selection} selection
 * @param {Element} container
 */
export function showSelection(view, selection, container) {
  const filter = view.query.get('filter')?.trim();
  const isCount = view.query.has('count');
  const params = [...selection.params];
  if (filter) params.push(`filter=${encodeURIComponent(filter)}`);
  // Both can read the whole table, which must not slow down applications.
  if (filter || isCount) params.push('background=true');
  const show = isCount ? showCount : showPage;
  return runOrShowError(container, `Failed to ${isCount ? 'count' : 'load'} items`, () =>
    show(view, { ...selection, params }, container),
  );
}

/**
 * Returns the table's items, or those of the partition key in the URL.
 * @param {View} view
 * @param {string} name
 * @returns {Selection}
 */
function selectItems({ query }, name) {
  const partitionKey = query.get('of');
  if (partitionKey === null) return { name, path: `${apiPath(name)}/items`, params: [] };
  // The prefix is already percent-encoded, and a `+` in it is literal.
  const prefix = query.get('prefix');
  return {
    name,
    path: apiPath(name, [partitionKey]),
    params: prefix ? [`prefix=${prefix}`] : [],
    scope: ` with partition key ${keyText(partitionKey)}`,
  };
}

/**
 * Creates an input for text that the browser must not correct.
 * @param {string} id
 * @param {string | null} value
 */
function literalInput(id, value) {
  const properties = { autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' };
  return h('input', { id, name: id, value, ...properties });
}

/**
 * Creates the input for a filter, and the field that labels it.
 * @param {View} view
 */
export function filterField({ query }) {
  const input = literalInput('filter', query.get('filter'));
  input.placeholder = "value.status = 'open' AND value.total > 100";
  const element = field('Filter', input);
  element.classList.add('filter');
  return { input, element };
}

/**
 * Renders the forms for finding items by key, key prefix or filter.
 * @param {View} view
 * @param {Capabilities} capabilities
 */
function renderSearchForms(view, { name, sort_keys: hasSortKeys }) {
  const { path, query } = view;
  const keyInput = (/** @type {string} */ param) => {
    const initial = query.get(param);
    const input = literalInput(param, initial && keyText(initial));
    // The text of a key with arbitrary bytes does not encode to that key.
    const encoded = () =>
      initial && input.value === input.defaultValue ? initial : encodeKey(input.value);
    return { input, encoded };
  };
  const key = keyInput('of');
  const prefix = keyInput('prefix');
  const filter = filterField(view);
  /** @param {{ count?: string }} [extra] */
  const list = (extra) => {
    const isRange = hasSortKeys && key.input.value !== '';
    const range = isRange ? { of: key.encoded(), prefix: prefix.encoded() } : {};
    navigate(routeUrl(path, { ...range, filter: filter.input.value, ...extra }));
  };
  const submitFilter = (/** @type {Event} */ event) => {
    event.preventDefault();
    list();
  };
  const openItem = (/** @type {Event} */ event) => {
    event.preventDefault();
    navigate(itemUrl(name, [key.encoded()]));
  };
  const searchByPrefix = () => {
    const literal = `'${key.input.value.replaceAll("'", "''")}'`;
    const condition = key.input.value && `begins_with(partition_key, ${literal})`;
    navigate(routeUrl(path, { filter: condition }));
  };
  const keyForm = h(
    'form',
    { class: 'line', role: 'search', onsubmit: hasSortKeys ? submitFilter : openItem },
    field(hasSortKeys ? 'Partition key' : 'Key', key.input),
    hasSortKeys && field('Sort key prefix', prefix.input),
    h('button', { type: 'submit' }, hasSortKeys ? 'Query' : 'Open'),
    h('button', { type: 'button', onclick: searchByPrefix }, 'Search by key prefix'),
  );
  const filterForm = h(
    'form',
    { class: 'line', onsubmit: submitFilter },
    filter.element,
    h('button', { type: 'submit' }, 'List'),
    h('button', { type: 'button', onclick: () => list({ count: 'true' }) }, 'Count'),
  );
  return { keyForm, filterForm };
}

/** @param {View} view */
export function showItems(view) {
  const { main, path, signal } = view;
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
    const { keyForm, filterForm } = renderSearchForms(view, capabilities);
    replace(toolbar, h('div', { class: 'apart' }, keyForm, create), filterForm);
    await showSelection(view, selectItems(view, name), container);
  });
}

/**
 * The Items tab: paginated scans, queries by partition key, and key prefix search.
 */
import { ask, isCancelled, lines, pathOf } from './api.js';
import { announce, field, h, replace, state, table } from './dom.js';
import { tableHeading } from './tables.js';
import { counted, key, keysOf, keyText, number, segment, time } from './text.js';
import { address, attempt, failure, itemAddress } from './ui.js';
import { preview } from './value.js';
import { takesOperations, transact, writeAnew } from './write.js';

/** @typedef {import('./types.js').Item} Item */
/** @typedef {import('./types.js').Page} Page */
/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** Items per page. Kept small for mobile screens and for tables with large values. */
const PAGE_ITEMS = 50;
/** A prefix search stops after this many matches. */
const MAX_FOUND = 200;
/** The minimum interval between progress updates during a search. */
const TELL_MS = 250;

/**
 * @param {string} name
 * @param {Item} item
 */
export function link(name, item) {
  const keys = keysOf(item);
  const shown = keys.flatMap((one, place) => [
    place > 0 && h('span', { class: 'muted' }, ' / '),
    key(one),
  ]);
  return h('a', { href: itemAddress(name, keys) }, ...shown);
}

/** @param {Item} item */
export function valueOf(item) {
  if (item.deleted) return h('span', { class: 'muted' }, item.expired ? 'expired' : 'deleted');
  if (item.conflict)
    return state('warn', `${counted(item.conflict.length, 'sibling')} in conflict`);
  return preview(item);
}

/**
 * @param {string} name
 * @param {Item[]} items
 */
export function list(name, items) {
  const columns = [
    { title: 'Key' },
    { title: 'Value', wide: true },
    { title: 'Siblings', number: true },
    { title: 'Last modified', number: true },
  ];
  const rows = items.map((item) => [
    link(name, item),
    valueOf(item),
    number(item.siblings ?? 1),
    time(item.written_at, { distance: false }),
  ]);
  return table(`Items in ${name}`, columns, rows, { class: 'items' });
}

/**
 * Returns the caption for a page of items, such as "50 items (more available)."
 * @param {View} view
 * @param {Item[]} items
 * @param {string | null} next
 */
function size({ query }, items, next) {
  const wanted = query.get('of');
  const which = wanted === null ? '' : ` with partition key ${keyText(wanted)}`;
  if (items.length === 0) return `No items${which}${query.get('cursor') ? ' on this page' : ''}.`;
  const rest = next ? ' (more available)' : query.get('cursor') ? ' (last page)' : '';
  return `${counted(items.length, 'item')}${which}${rest}.`;
}

/**
 * Shows the page of items that the URL selects.
 * @param {View} view
 * @param {Table} definition
 * @param {Element} place
 */
async function showPage(view, { name }, place) {
  const { path, query, signal } = view;
  const wanted = query.get('of');
  const source = wanted === null ? `${pathOf(name)}/items` : pathOf(name, [wanted]);
  // The prefix is already percent-encoded, and a `+` in it is literal.
  const prefix = query.get('prefix');
  const more = wanted !== null && prefix ? `&prefix=${prefix}` : '';
  /** @type {Item[]} */
  const items = [];
  let next = query.get('cursor');
  const words = h('p', { class: 'muted' });
  const rows = h('div');
  replace(place, words, rows);
  // A node returns a short page if it is busy or skips many tombstones, so keep fetching.
  do {
    const cursor = next ? `&cursor=${next}` : '';
    const limit = PAGE_ITEMS - items.length;
    /** @type {Page} */
    const page = await ask(`${source}?limit=${limit}${cursor}${more}`, { signal });
    items.push(...page.items);
    next = page.cursor;
    words.textContent = `${counted(items.length, 'item')} so far…`;
    if (page.items.length > 0) replace(rows, list(name, items));
  } while (next && items.length < PAGE_ITEMS);
  words.textContent = size(view, items, next);
  announce(words.textContent);
  const same = { of: wanted, prefix };
  const here = ['tables', path[1] ?? ''];
  place.append(
    h(
      'nav',
      { class: 'pages', 'aria-label': 'Pages' },
      query.get('cursor') && h('a', { href: address(here, same) }, 'First page'),
      next && h('a', { href: address(here, { ...same, cursor: next }) }, 'Next page'),
    ),
  );
}

/**
 * Scans the entire table for partition keys with a prefix, since no index covers them.
 * @param {View} view
 * @param {Table} definition
 * @param {Element} place
 * @param {string} beginning
 */
async function search({ signal }, { name }, place, beginning) {
  const controller = new AbortController();
  signal.addEventListener('abort', () => controller.abort());
  const told = h('p', { role: 'status' }, 'Scanning keys…');
  const found = h('ul', { class: 'Matching keys', 'aria-label': 'Keys found' });
  const stop = h('button', { onclick: () => controller.abort() }, 'Stop');
  replace(place, h('div', { class: 'line' }, told, stop), found);
  let seen = 0;
  let toldAt = 0;
  let cursor = /** @type {string | null} */ ('');
  const count = () => `${counted(found.children.length, 'key')} found, ${number(seen)} scanned`;
  const end = (/** @type {string} */ words) => {
    told.textContent = `${count()}${words}`;
    stop.remove();
    // The scan returns keys in ring order, so sort them for display.
    const names = [...found.children].map((one) => ({ element: one, name: one.textContent ?? '' }));
    names.sort((left, right) => (left.name < right.name ? -1 : 1));
    found.append(...names.map(({ element: one }) => one));
  };
  try {
    while (cursor !== null) {
      const more = cursor ? `&cursor=${cursor}` : '';
      const path = `${pathOf(name)}/items?keys_only=true&background=true${more}`;
      for await (const line of lines(path, { signal: controller.signal })) {
        if (line.cursor !== undefined) {
          cursor = line.cursor;
          continue;
        }
        seen += 1;
        if (line.partition_key?.startsWith(beginning)) found.append(h('li', {}, link(name, line)));
        if (found.children.length >= MAX_FOUND) {
          end('. Result limit reached; use a longer prefix.');
          return;
        }
        if (performance.now() - toldAt > TELL_MS) {
          toldAt = performance.now();
          told.textContent = `${count()} so far…`;
        }
      }
    }
    end('.');
  } catch (error) {
    if (signal.aborted) return;
    end(isCancelled(error) ? ' (stopped).' : ' (failed).');
    if (!isCancelled(error)) place.append(failure(error, 'Search failed'));
  }
}

/**
 * Renders the form for finding items by key or key prefix.
 * @param {View} view
 * @param {Table} definition
 */
function finder({ query, path }, { name, sort_keys: isSorted }) {
  const here = ['tables', path[1] ?? ''];
  const wanted = query.get('of');
  const input = h('input', {
    id: 'key-input',
    autocomplete: 'off',
    autocapitalize: 'off',
    spellcheck: 'false',
    value: wanted === null ? query.get('begins') : keyText(wanted),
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
    const chosen = segment(input.value);
    location.hash = isSorted
      ? address(here, { of: chosen, prefix: segment(sortInput.value) })
      : itemAddress(name, [chosen]);
  };
  const find = () => {
    location.hash = address(here, { begins: input.value });
  };
  return h(
    'form',
    { class: 'line', role: 'search', onsubmit: open },
    field(isSorted ? 'Partition key' : 'Key', input),
    isSorted && field('Sort key prefix', sortInput),
    h('button', { type: 'submit' }, isSorted ? 'Query' : 'Open'),
    h('button', { type: 'button', onclick: find }, 'Search by key prefix'),
  );
}

/** @param {View} view */
export function showItems(view) {
  const { main, path, query, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const place = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const above = h('div');
  replace(main, tableHeading(name, 'Items'), above, place);
  void attempt(place, 'Failed to load items', async () => {
    const definition = await definitionOf(name, signal);
    const isDataType = await takesOperations(definition, signal);
    const create =
      definition.api !== 'dynamodb' &&
      h(
        'div',
        { class: 'buttons' },
        h('button', { onclick: () => writeAnew(definition, isDataType) }, 'Create item…'),
        definition.consistency === 'strict' &&
          h('button', { onclick: () => transact(definition) }, 'Run transaction…'),
      );
    replace(above, h('div', { class: 'apart' }, finder(view, definition), create));
    const beginning = query.get('begins');
    if (beginning) await search(view, definition, place, beginning);
    else await showPage(view, definition, place);
  });
}

/**
 * Fetches a table's definition. Without the `observe` permission, infers a partial definition from
 * the first item.
 * @param {string} name
 * @param {AbortSignal} signal
 * @returns {Promise<Table>}
 */
export async function definitionOf(name, signal) {
  const response = await ask(pathOf(name), { signal, fine: [403] });
  if (response.name) return response;
  const path = `${pathOf(name)}/items?limit=1&keys_only=true`;
  /** @type {Partial<Page>} */
  const { items: [first] = [] } = await ask(path, { signal, fine: [403] });
  return { name, sort_keys: first ? keysOf(first).length > 1 : false };
}

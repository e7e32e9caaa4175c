/**
 * The Indexes tab, which lists and queries a strict table's secondary indexes.
 */
import { ask, pathOf } from './api.js';
import { announce, field, h, replace, table } from './dom.js';
import { definitionOf, list } from './items.js';
import { tableHeading } from './tables.js';
import { counted, plain, segment } from './text.js';
import { address, attempt } from './ui.js';

/** @typedef {import('./types.js').Index} Index */
/** @typedef {import('./types.js').Page} Page */
/** @typedef {import('./ui.js').View} View */

/** Items per page, matching the Items tab. */
const PAGE_ITEMS = 50;

/**
 * Expands the shorthand forms of an index definition.
 * @param {Index} index
 */
function whole(index) {
  if (typeof index === 'string') return { keys: [index], within: false };
  return Array.isArray(index) ? { keys: index, within: false } : index;
}

/**
 * Encodes user input as JSON. Numbers, booleans and quoted strings pass through, and other input is
 * quoted. Input for a DynamoDB string or binary key (such as `S:name`) is always quoted.
 * @param {string} typed
 * @param {string} key
 */
function asJson(typed, key) {
  const isJson = /^(-?\d+(\.\d+)?([eE][+-]?\d+)?|true|false|".*")$/.test(typed);
  return isJson && !/^[SB]:/.test(key) ? typed : JSON.stringify(typed);
}

/**
 * Runs the index query in the URL and shows one page of results.
 * @param {View} view
 * @param {string} name
 * @param {{ [name: string]: Index }} indexes
 * @param {Element} place
 */
async function showFound({ path, query, signal }, name, indexes, place) {
  const [index, value, cursor] = [query.get('index') ?? '', query.get('value'), query.get('cursor')];
  const chosen = indexes[index];
  if (!chosen || !value) return;
  const { keys, within } = whole(chosen);
  const source = `${pathOf(name)}/indexes/${segment(index)}`;
  const wanted = within
    ? `${source}?partition_key=${segment(value)}&`
    : `${source}/${segment(asJson(value, keys[0] ?? ''))}?`;
  /** @type {Page} */
  const page = await ask(`${wanted}limit=${PAGE_ITEMS}${cursor ? `&cursor=${cursor}` : ''}`, {
    signal,
  });
  const words = `${counted(page.items.length, 'item')}${page.cursor ? ' (more available)' : ''}.`;
  announce(words);
  const next = address(path, { index, value, cursor: page.cursor });
  replace(
    place,
    h('p', { class: 'muted' }, words),
    page.items.length > 0 && list(name, page.items),
    page.cursor && h('nav', { 'aria-label': 'Pages' }, h('a', { href: next }, 'Next page')),
  );
}

/** @param {View} view */
export function showIndexes(view) {
  const { main, path, query, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const place = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const found = h('div');
  replace(main, tableHeading(name, 'Indexes'), place, found);
  void attempt(place, 'Failed to load indexes', async () => {
    const { indexes = {} } = await definitionOf(name, signal);
    const all = Object.entries(indexes);
    if (all.length === 0) {
      replace(place, h('p', {}, 'This table has no secondary indexes. Only strict tables support them.'));
      return;
    }
    const rows = all.map(([index, said]) => {
      const { keys, within } = whole(said);
      const [first, second] = within ? ['partition key', keys.join(', ')] : keys;
      return [plain(index), plain(first ?? ''), plain(second ?? '–')];
    });
    const columns = [{ title: 'Index' }, { title: 'Lookup field' }, { title: 'Sort field', wide: true }];
    const options = all.map(([index]) => h('option', { value: index }, index));
    const index = h('select', { id: 'index' }, ...options);
    index.value = query.get('index') ?? index.value;
    const value = h('input', { id: 'value', autocomplete: 'off', value: query.get('value') ?? '' });
    const look = (/** @type {Event} */ event) => {
      event.preventDefault();
      location.hash = address(path, { index: index.value, value: value.value });
    };
    const form = h(
      'form',
      { class: 'line', role: 'search', onsubmit: look },
      field('Index', index),
      field('Value', value),
      h('button', { type: 'submit' }, 'Query'),
    );
    replace(place, table('Indexes', columns, rows), form);
    await attempt(found, 'Failed to load items', () => showFound(view, name, indexes, found));
  });
}

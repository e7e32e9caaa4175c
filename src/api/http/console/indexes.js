/**
 * The indexes of a strict table, and the items that one of them has for a value.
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

/** Items on a page, as in the table itself. */
const PAGE_ITEMS = 50;

/**
 * An index in its long form.
 * @param {Index} index
 */
function whole(index) {
  if (typeof index === 'string') return { keys: [index], within: false };
  return Array.isArray(index) ? { keys: index, within: false } : index;
}

/**
 * What was typed, as JSON. An index of the DynamoDB API knows its type, like `S:name`; in others, what
 * reads as a number, a boolean or a quoted text is one.
 * @param {string} typed
 * @param {string} key
 */
function asJson(typed, key) {
  const isJson = /^(-?\d+(\.\d+)?([eE][+-]?\d+)?|true|false|".*")$/.test(typed);
  return isJson && !/^[SB]:/.test(key) ? typed : JSON.stringify(typed);
}

/**
 * One page of what the address asks for.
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
  const words = `${counted(page.items.length, 'item')}${page.cursor ? ', and more follow' : ''}.`;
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
  const place = h('div', {}, h('p', { class: 'muted' }, 'Reading the definition…'));
  const found = h('div');
  replace(main, tableHeading(name, 'Indexes'), place, found);
  void attempt(place, 'The indexes were not read', async () => {
    const { indexes = {} } = await definitionOf(name, signal);
    const all = Object.entries(indexes);
    if (all.length === 0) {
      replace(place, h('p', {}, 'There are none. Strict tables can have some.'));
      return;
    }
    const rows = all.map(([index, said]) => {
      const { keys, within } = whole(said);
      const [first, second] = within ? ['the partition key', keys.join(', ')] : keys;
      return [plain(index), plain(first ?? ''), plain(second ?? '–')];
    });
    const columns = [{ title: 'Index' }, { title: 'Looks up' }, { title: 'Sorts by', wide: true }];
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
      h('button', { type: 'submit' }, 'Look up'),
    );
    replace(place, table('Indexes', columns, rows), form);
    await attempt(found, 'The items were not read', () => showFound(view, name, indexes, found));
  });
}

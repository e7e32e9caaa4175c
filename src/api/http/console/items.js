/**
 * The items of a table: page by page, of one partition key, or by how their keys begin.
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

/** Items on a page: two screens of a phone, and little to send when values are large. */
const PAGE_ITEMS = 50;
/** How many keys a search shows before it stops: who wants more knows more of the key. */
const MAX_FOUND = 200;
/** How often a search tells how far it is: faster than that nobody reads. */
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
  if (item.deleted) return h('span', { class: 'muted' }, item.expired ? 'ended' : 'deleted');
  if (item.conflict)
    return state('warn', `${counted(item.conflict.length, 'version')} in conflict`);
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
    { title: 'Versions', number: true },
    { title: 'Written', number: true },
  ];
  const rows = items.map((item) => [
    link(name, item),
    valueOf(item),
    number(item.siblings ?? 1),
    time(item.written_at, { distance: false }),
  ]);
  return table(`Items of ${name}`, columns, rows, { class: 'items' });
}

/**
 * How much is on a page, in words.
 * @param {View} view
 * @param {Item[]} items
 * @param {string | null} next
 */
function size({ query }, items, next) {
  const wanted = query.get('of');
  const which = wanted === null ? '' : ` of ${keyText(wanted)}`;
  if (items.length === 0) return `No items${which}${query.get('cursor') ? ' on this page' : ''}.`;
  const rest = next ? ', and more follow' : query.get('cursor') ? ', the last ones' : '';
  return `${counted(items.length, 'item')}${which}${rest}.`;
}

/**
 * One page, as the address says.
 * @param {View} view
 * @param {Table} definition
 * @param {Element} place
 */
async function showPage(view, { name }, place) {
  const { path, query, signal } = view;
  const wanted = query.get('of');
  const source = wanted === null ? `${pathOf(name)}/items` : pathOf(name, [wanted]);
  // This one is percent-encoded bytes, in which a plus is a plus.
  const prefix = query.get('prefix');
  const more = wanted !== null && prefix ? `&prefix=${prefix}` : '';
  /** @type {Item[]} */
  const items = [];
  let next = query.get('cursor');
  const words = h('p', { class: 'muted' });
  const rows = h('div');
  replace(place, words, rows);
  // A node that is busy, or finds much that was deleted, answers with less than it was asked for.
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
 * Looks through the whole table for keys that begin like this: the cluster has no index of them.
 * @param {View} view
 * @param {Table} definition
 * @param {Element} place
 * @param {string} beginning
 */
async function search({ signal }, { name }, place, beginning) {
  const controller = new AbortController();
  signal.addEventListener('abort', () => controller.abort());
  const told = h('p', { role: 'status' }, 'Looking through the keys…');
  const found = h('ul', { class: 'plain found', 'aria-label': 'Keys found' });
  const stop = h('button', { onclick: () => controller.abort() }, 'Stop');
  replace(place, h('div', { class: 'line' }, told, stop), found);
  let seen = 0;
  let toldAt = 0;
  let cursor = /** @type {string | null} */ ('');
  const count = () => `${counted(found.children.length, 'key')} found among ${number(seen)}`;
  const end = (/** @type {string} */ words) => {
    told.textContent = `${count()}${words}`;
    stop.remove();
    // They came in the order of the ring.
    const names = [...found.children].map((one) => ({ one, name: one.textContent ?? '' }));
    names.sort((left, right) => (left.name < right.name ? -1 : 1));
    found.append(...names.map(({ one }) => one));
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
          end('. There may be more: say more of the key.');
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
    end(isCancelled(error) ? ' until you stopped.' : ' until it failed.');
    if (!isCancelled(error)) place.append(failure(error, 'The search did not end'));
  }
}

/**
 * What leads to items: a key, or how keys begin.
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
    isSorted && field('Sort keys that begin with', sortInput),
    h('button', { type: 'submit' }, isSorted ? 'List its items' : 'Open'),
    h('button', { type: 'button', onclick: find }, 'Find keys that begin so'),
  );
}

/** @param {View} view */
export function showItems(view) {
  const { main, path, query, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const place = h('div', {}, h('p', { class: 'muted' }, 'Reading items…'));
  const above = h('div');
  replace(main, tableHeading(name, 'Items'), above, place);
  void attempt(place, 'The items were not read', async () => {
    const definition = await definitionOf(name, signal);
    const isDataType = await takesOperations(definition, signal);
    const create =
      definition.api !== 'dynamodb' &&
      h(
        'div',
        { class: 'buttons' },
        h('button', { onclick: () => writeAnew(definition, isDataType) }, 'Write an item…'),
        definition.consistency === 'strict' &&
          h('button', { onclick: () => transact(definition) }, 'Send a transaction…'),
      );
    replace(above, h('div', { class: 'apart' }, finder(view, definition), create));
    const beginning = query.get('begins');
    if (beginning) await search(view, definition, place, beginning);
    else await showPage(view, definition, place);
  });
}

/**
 * A table's definition, or what can be known of it with a key that may not observe.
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

/**
 * The Indexes tab, which lists and queries a strict table's secondary indexes.
 */
import { fetchCapabilities, fetchJson, apiPath } from './api.js';
import { announce, field, h, replace, table } from './dom.js';
import { itemsTable } from './items.js';
import { tableHeading } from './tables.js';
import { pluralize, renderText, encodeKey } from './text.js';
import { routeUrl, runOrShowError } from './ui.js';

/** @typedef {import('./types.js').Index} Index */
/** @typedef {import('./types.js').Page} Page */
/** @typedef {import('./ui.js').View} View */

/** Items per page, matching the Items tab. */
const PAGE_SIZE = 50;

/**
 * Expands the shorthand forms of an index definition.
 * @param {Index} index
 */
function normalizeIndex(index) {
  if (typeof index === 'string') return { keys: [index], within: false };
  return Array.isArray(index) ? { keys: index, within: false } : index;
}

/**
 * Encodes user input as JSON. Numbers, booleans and quoted strings pass through, and other input is
 * quoted. Input for a DynamoDB string or binary key (such as `S:name`) is always quoted. Input for a
 * multi-attribute key is already a JSON array.
 * @param {string} input
 * @param {string} key
 */
function asJson(input, key) {
  if (key.startsWith('(')) return input;
  const isJson = /^(-?\d+(\.\d+)?([eE][+-]?\d+)?|true|false|".*")$/.test(input);
  return isJson && !/^[SB]:/.test(key) ? input : JSON.stringify(input);
}

/**
 * Returns the fields that a query of an index can use. `lookup` must match exactly, and `sort` can
 * be restricted to a range. The only field of a local index is its sort field.
 * @param {Index} index
 * @returns {{ isLocal: boolean, lookup?: string, sort?: string }}
 */
function queryFields(index) {
  const { keys, within: isLocal } = normalizeIndex(index);
  const [first, second] = keys;
  return isLocal && !second ? { isLocal, sort: first } : { isLocal, lookup: first, sort: second };
}

/**
 * Returns the API path for the query in the console's URL, or null if the query is incomplete.
 * @param {string} name
 * @param {Index} definition
 * @param {URLSearchParams} query
 */
function queryPath(name, definition, query) {
  const { isLocal, lookup, sort } = queryFields(definition);
  const input = (/** @type {string} */ param) => query.get(param) ?? '';
  if ((isLocal && !input('partition_key')) || (lookup && !input('value'))) return null;

  const params = [`limit=${PAGE_SIZE}`];
  if (isLocal) params.push(`partition_key=${encodeKey(input('partition_key'))}`);
  for (const bound of ['start', 'end', 'prefix']) {
    const text = input(bound);
    if (!sort || !text) continue;
    // A prefix is a string even if it looks like a number, such as the year of a date.
    const isBarePrefix = bound === 'prefix' && sort.startsWith('/') && !/^".*"$/.test(text);
    params.push(`${bound}=${encodeKey(isBarePrefix ? JSON.stringify(text) : asJson(text, sort))}`);
  }
  if (input('reverse')) params.push('reverse=true');
  if (input('cursor')) params.push(`cursor=${encodeKey(input('cursor'))}`);
  const value = lookup ? `/${encodeKey(asJson(input('value'), lookup))}` : '';
  return `${apiPath(name)}/indexes/${encodeKey(input('index'))}${value}?${params.join('&')}`;
}

/**
 * Runs the index query in the URL and shows one page of results.
 * @param {View} view
 * @param {string} name
 * @param {{ [name: string]: Index }} indexes
 * @param {Element} container
 */
async function showQueryResults({ path, query, signal }, name, indexes, container) {
  const definition = indexes[query.get('index') ?? ''];
  const requestPath = definition && queryPath(name, definition, query);
  if (!requestPath) return;
  /** @type {Page} */
  const page = await fetchJson(requestPath, { signal });
  const message = `${pluralize(page.items.length, 'item')}${page.cursor ? ' (more available)' : ''}.`;
  announce(message);
  const next = routeUrl(path, { ...Object.fromEntries(query), cursor: page.cursor });
  replace(
    container,
    h('p', { class: 'muted' }, message),
    page.items.length > 0 && itemsTable(name, page.items),
    page.cursor &&
      h('nav', { class: 'pages', 'aria-label': 'Pages' }, h('a', { href: next }, 'Next page')),
  );
}

/**
 * Renders the query form, which shows only the inputs that the selected index supports.
 * @param {View} view
 * @param {{ [name: string]: Index }} indexes
 */
function renderQueryForm({ path, query }, indexes) {
  const options = Object.keys(indexes).map((index) =>
    h('option', { value: index, selected: index === query.get('index') }, index),
  );
  const index = h('select', { id: 'index', name: 'index' }, ...options);
  /**
   * @param {string} label
   * @param {string} name the parameter in the console's URL
   * @param {boolean} [required]
   */
  const textField = (label, name, required) =>
    field(
      label,
      h('input', { id: name, name, required, autocomplete: 'off', value: query.get(name) }),
    );
  const partitionKey = textField('Partition key', 'partition_key', true);
  const value = textField('Value', 'value', true);
  const range = [
    textField('From (inclusive)', 'start'),
    textField('To (exclusive)', 'end'),
    textField('Prefix', 'prefix'),
  ];
  const reverse = h('input', { type: 'checkbox', name: 'reverse', checked: query.has('reverse') });
  const hint = h('p', { class: 'muted' });

  const showInputsOfIndex = () => {
    const { isLocal, lookup, sort } = queryFields(indexes[index.value] ?? '');
    setAvailable(partitionKey, isLocal);
    setAvailable(value, lookup !== undefined);
    for (const element of range) setAvailable(element, sort !== undefined);
    const hasTuple = [lookup, sort].some((key) => key?.startsWith('('));
    const hasPointer = (lookup ?? sort)?.startsWith('/');
    replace(
      hint,
      sort && h('span', {}, 'The range and the prefix apply to ', renderText(sort), '. '),
      hasPointer && 'Put a string in quotes if it looks like a number: "42".',
      hasTuple && 'For a multi-attribute key, enter a JSON array: ["AT", 1010].',
    );
  };
  index.addEventListener('change', showInputsOfIndex);
  showInputsOfIndex();

  const submit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const inputs = [...new FormData(form)].map(([name, text]) => [name, String(text)]);
    location.hash = routeUrl(path, Object.fromEntries(inputs));
  };
  const form = h(
    'form',
    { role: 'search', onsubmit: submit },
    h('div', { class: 'line' }, field('Index', index), partitionKey, value),
    h('div', { class: 'line' }, ...range),
    hint,
    h(
      'div',
      { class: 'buttons' },
      h('button', { type: 'submit' }, 'Query'),
      h('label', { class: 'check' }, reverse, 'Descending'),
    ),
  );
  return form;
}

/**
 * Shows or hides a form field. A hidden field is disabled, so it is not validated or submitted.
 * @param {HTMLElement} element
 * @param {boolean} isAvailable
 */
function setAvailable(element, isAvailable) {
  element.hidden = !isAvailable;
  element.querySelector('input')?.toggleAttribute('disabled', !isAvailable);
}

/** @param {View} view */
export function showIndexes(view) {
  const { main, path, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const results = h('div');
  replace(main, tableHeading(name, 'Indexes'), container, results);
  void runOrShowError(container, 'Failed to load indexes', async () => {
    const { indexes } = await fetchCapabilities(name, signal);
    const entries = Object.entries(indexes);
    if (entries.length === 0) {
      replace(
        container,
        h('p', {}, 'This table has no secondary indexes. Only strict tables support them.'),
      );
      return;
    }
    const rows = entries.map(([index, definition]) => {
      const { isLocal, lookup, sort = '–' } = queryFields(definition);
      const matched = [isLocal && 'partition key', lookup].filter(Boolean).join(', ');
      return [renderText(index), renderText(matched), renderText(sort)];
    });
    const columns = [
      { title: 'Index' },
      { title: 'Lookup field' },
      { title: 'Sort field', wide: true },
    ];
    replace(container, table('Indexes', columns, rows), renderQueryForm(view, indexes));
    await runOrShowError(results, 'Failed to load items', () =>
      showQueryResults(view, name, indexes, results),
    );
  });
}

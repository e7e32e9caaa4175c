/**
 * The Indexes tab, which lists and queries a strict table's secondary indexes.
 */
import { fetchCapabilities, apiPath } from './api.js';
import { field, h, replace, table } from './dom.js';
import { filterField, showSelection } from './items.js';
import { tableHeading } from './tables.js';
import { renderText, encodeKey } from './text.js';
import { navigate, routeUrl, runOrShowError } from './ui.js';

/** @typedef {import('./types.js').Index} Index */
/** @typedef {import('./items.js').Selection} Selection */
/** @typedef {import('./ui.js').View} View */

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
 * Returns the items that the query in the console's URL selects, or null if the query is incomplete.
 * @param {string} name
 * @param {Index} definition
 * @param {URLSearchParams} query
 * @returns {Selection | null}
 */
function selectItems(name, definition, query) {
  const { isLocal, lookup, sort } = queryFields(definition);
  const input = (/** @type {string} */ param) => query.get(param) ?? '';
  if ((isLocal && !input('partition_key')) || (lookup && !input('value'))) return null;

  const params = [];
  if (isLocal) params.push(`partition_key=${encodeKey(input('partition_key'))}`);
  for (const bound of ['start', 'end', 'prefix']) {
    const text = input(bound);
    if (!sort || !text) continue;
    // A prefix is a string even if it looks like a number, such as the year of a date.
    const isBarePrefix = bound === 'prefix' && sort.startsWith('/') && !/^".*"$/.test(text);
    params.push(`${bound}=${encodeKey(isBarePrefix ? JSON.stringify(text) : asJson(text, sort))}`);
  }
  if (input('reverse')) params.push('reverse=true');
  const value = lookup ? `/${encodeKey(asJson(input('value'), lookup))}` : '';
  return { name, path: `${apiPath(name)}/indexes/${encodeKey(input('index'))}${value}`, params };
}

/**
 * Renders the query form, which shows only the inputs that the selected index supports.
 * @param {View} view
 * @param {{ [name: string]: Index }} indexes
 */
function renderQueryForm(view, indexes) {
  const { path, query } = view;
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

  const submit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const data = new FormData(form, event.submitter);
    const inputs = [...data].map(([name, text]) => [name, String(text)]);
    navigate(routeUrl(path, Object.fromEntries(inputs)));
  };
  const form = h(
    'form',
    { role: 'search', onsubmit: submit },
    h('div', { class: 'line' }, field('Index', index), partitionKey, value),
    h('div', { class: 'line' }, ...range),
    hint,
    h('div', { class: 'line' }, filterField(view).element),
    h(
      'div',
      { class: 'buttons' },
      h('button', { type: 'submit' }, 'Query'),
      h('button', { type: 'submit', name: 'count', value: 'true' }, 'Count'),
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
  const { main, path, query, signal } = view;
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
    const definition = indexes[query.get('index') ?? ''];
    const selection = definition && selectItems(name, definition, query);
    if (selection) await showSelection(view, selection, results);
  });
}

/**
 * The dialog for creating a table. It never changes an existing table.
 */
import { apiPath, fetchJson, hasDotSegment, Problem } from './api.js';
import { field, h, replace } from './dom.js';
import { quorumFields } from './quorums.js';
import { confirmAction, InputError } from './ui.js';

/** @typedef {import('./types.js').Module} Module */
/** @typedef {{ name: string, warnings?: string[] }} CreatedTable */

/**
 * Returns whether the dialog offers a module as the reconciler. A strict table has no siblings to
 * merge, so only data types are offered for it.
 * @param {Module} module
 * @param {boolean} isStrict
 */
function isOffered({ kind, strict_only: isStrictOnly }, isStrict) {
  return isStrict ? kind === 'data-type' : kind !== 'validator' && !isStrictOnly;
}

/**
 * @param {string} id
 * @param {string} [placeholder]
 */
function textInput(id, placeholder) {
  const properties = { autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' };
  return h('input', { id, placeholder, ...properties });
}

/** Creates a growing list of index definitions, and a function that reads the non-empty ones. */
function indexFields() {
  /** @type {HTMLInputElement[][]} */
  const rows = [];
  const list = h('div');
  const add = () => {
    const number = rows.length + 1;
    const name = textInput(`t-index-${number}`, 'by_day');
    const lookup = textInput(`t-lookup-${number}`, '/email');
    const sort = textInput(`t-sort-${number}`, '/day');
    rows.push([name, lookup, sort]);
    list.append(
      h(
        'div',
        { class: 'columns', role: 'group', 'aria-label': `Index ${number}` },
        field('Index name', name),
        field('Lookup field', lookup),
        field('Sort field (optional)', sort),
      ),
    );
    name.focus();
  };
  const read = () => {
    /** @type {Map<string, string[]>} */
    const indexes = new Map();
    for (const row of rows) {
      const [name, lookup, sort] = row.map((input) => input.value.trim());
      if (!name && !lookup && !sort) continue;
      if (!name || !lookup) throw new InputError('Give each index a name and a lookup field.');
      if (indexes.has(name)) throw new InputError(`Two indexes are named ${name}. Rename one.`);
      indexes.set(name, sort ? [lookup, sort] : [lookup]);
    }
    return indexes.size > 0 ? Object.fromEntries(indexes) : null;
  };
  return {
    element: h('div', {}, list, h('button', { type: 'button', onclick: add }, 'Add index')),
    read,
  };
}

/**
 * Creates the fields for a table's settings, and a function that reads the table definition.
 * @param {Module[]} modules
 */
function definitionFields(modules) {
  const type = h(
    'select',
    { id: 't-type' },
    h('option', { value: 'eventual' }, 'eventual: every replica accepts writes'),
    h('option', { value: 'strict' }, 'strict: linearizable, with transactions'),
  );
  const sortKeys = h('input', { type: 'checkbox' });
  const reconciler = h('select', { id: 't-reconciler' });
  const ttl = textInput('t-ttl');
  const changes = textInput('t-changes');
  const history = textInput('t-history');
  const historyField = field('History retention', history);
  const indexes = indexFields();
  const quorums = quorumFields({});

  const isStrict = () => type.value === 'strict';
  const showFieldsOfType = () => {
    historyField.hidden = indexes.element.hidden = !isStrict();
    quorums.element.hidden = isStrict();
    const names = modules.filter((module) => isOffered(module, isStrict())).map(({ name }) => name);
    const selected = reconciler.value;
    const option = (/** @type {string} */ name) =>
      h('option', { selected: name === selected }, name);
    replace(reconciler, ...['none', ...names].map(option));
  };
  type.addEventListener('change', showFieldsOfType);
  showFieldsOfType();

  const elements = [
    field('Type', type, 'The type and the use of sort keys cannot be changed later.'),
    h('label', { class: 'check' }, sortKeys, 'Items have sort keys'),
    field('Reconciler', reconciler, 'The module that merges siblings or implements a data type.'),
    quorums.element,
    h(
      'div',
      { class: 'columns' },
      field('Default TTL', ttl),
      field('Change feed retention', changes),
      historyField,
    ),
    h('p', { class: 'hint' }, 'Enter a duration such as 7d, or leave a field empty to disable it.'),
    indexes.element,
  ];
  const read = () => {
    const settings = {
      consistency: type.value,
      sort_keys: sortKeys.checked,
      reconciler: reconciler.value,
      expire_after: ttl.value.trim(),
      changes: changes.value.trim(),
      history: isStrict() && history.value.trim(),
      indexes: isStrict() && indexes.read(),
    };
    const given = Object.fromEntries(Object.entries(settings).filter(([, value]) => value));
    return isStrict() ? given : { ...given, ...quorums.read() };
  };
  return { elements, read };
}

/**
 * Creates a table. Throws an `InputError` if the name is taken.
 * @param {string} name
 * @param {object} definition
 * @param {AbortSignal} signal
 * @returns {Promise<CreatedTable>}
 */
async function createTable(name, definition, signal) {
  const headers = { 'Content-Type': 'application/json', 'If-None-Match': '*' };
  const body = JSON.stringify(definition);
  try {
    return await fetchJson(apiPath(name), { method: 'PUT', headers, body, signal });
  } catch (error) {
    if (!(error instanceof Problem && error.code === 'precondition_failed')) throw error;
    throw new InputError(`The table ${name} already exists. Choose another name.`);
  }
}

/**
 * Loads the modules, then opens the dialog for creating a table.
 * @param {AbortSignal} viewSignal
 * @param {(table: CreatedTable) => void} onCreated
 */
export async function openCreateTableDialog(viewSignal, onCreated) {
  // A key may be allowed to define tables but not to list modules.
  /** @type {{ reconcilers?: Module[] }} */
  const { reconcilers = [] } = await fetchJson('v1/reconcilers', {
    signal: viewSignal,
    allowedStatuses: [403],
  });
  const nameInput = textInput('t-name');
  const { elements, read } = definitionFields(reconcilers);
  confirmAction({
    title: 'Create table',
    content: [
      field('Name', nameInput, 'Letters, digits, dots, hyphens and underscores.'),
      ...elements,
    ],
    submitLabel: 'Create',
    errorTitle: 'Failed to create the table',
    action: async (signal) => {
      const name = nameInput.value.trim();
      if (!name) throw new InputError('Enter a table name.');
      if (hasDotSegment([name])) {
        throw new InputError('Browsers cannot use this name in a URL. Choose another name.');
      }
      onCreated(await createTable(name, read(), signal));
    },
  });
}

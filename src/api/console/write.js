/**
 * Dialogs that modify items. Puts, operations and transactions carry an idempotency key, so a retry
 * after a lost response is not applied twice.
 */
import { ask, isOutOfReach, pathOf, Problem, send, tell } from './api.js';
import { announce, field, h } from './dom.js';
import { isJson, parse } from './json.js';
import { counted, key, keyInJson, segment } from './text.js';
import { confirm, itemAddress, Mistake } from './ui.js';

/** @typedef {import('./types.js').Table} Table */

/** An example operation for each built-in data type. */
const EXAMPLES = /** @type {{ [name: string]: string }} */ ({
  'or-cart': '{"add": "apple", "quantity": 2}',
  'pn-counter': '{"add": 1}',
  'or-set': '{"add": "red"}',
  'lww-map': '{"set": {"name": "Ada"}}',
  text: '{"at": 0, "insert": "Hello"}',
  list: '{"insert": "milk"}',
});

/** Generates a random 128-bit idempotency key. */
function newName() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join('');
}

/** Issues idempotency keys, reusing the last key while the request is unchanged. */
class Names {
  #lastRequest = '';
  #key = newName();

  /** @param {string} write */
  for(write) {
    if (write !== this.#lastRequest) this.#key = newName();
    this.#lastRequest = write;
    return this.#key;
  }
}

/** Reloads the current view. */
function reload() {
  window.dispatchEvent(new Event('hashchange'));
}

/** @param {string} text */
function checkJson(text) {
  try {
    parse(text);
  } catch (error) {
    throw new Mistake(`Invalid JSON: ${error instanceof Error ? error.message : error}`);
  }
}

/**
 * The precondition for a write to a strict table: the item's ETag, or null if the item must not
 * exist. Undefined for eventual tables.
 * @typedef {string | null | undefined} Tag
 */

/**
 * @param {Tag} tag
 * @returns {{ headers: { [name: string]: string }, fields: { [name: string]: string } }}
 */
function condition(tag) {
  if (tag === undefined) return { headers: {}, fields: {} };
  return tag === null
    ? { headers: { 'If-None-Match': '*' }, fields: { if_none_match: '*' } }
    : { headers: { 'If-Match': tag }, fields: { if_match: tag } };
}

/**
 * @typedef {{
 *   table: string, keys: string[], value: string, type: string, expires: string,
 *   context: string | null, tag?: Tag, idempotencyKey: string,
 * }} Put
 */

/**
 * Writes a value, using a batch request if the key cannot appear in a URL.
 * @param {Put} put
 * @param {AbortSignal} signal
 */
async function store({ table, keys, value, type, expires, context, tag, idempotencyKey: name }, signal) {
  if (isOutOfReach(keys)) {
    const json = isJson(type);
    const request = {
      table,
      ...keyInJson('partition_key', keys[0] ?? ''),
      ...(keys[1] === undefined ? {} : keyInJson('sort_key', keys[1])),
      ...(context ? { context } : {}),
      ...condition(tag).fields,
      ...(expires ? { expires } : {}),
      content_type: type,
      idempotency_key: name,
    };
    // Splice in the value as text, because parsing it would round long numbers.
    const text = JSON.stringify(request).slice(0, -1);
    const body = `{"requests":[{"put":${text},"value":${json ? value : JSON.stringify(value)}}}]}`;
    const headers = { 'Content-Type': 'application/json' };
    await ask('v1/batch', { method: 'POST', headers, body, signal });
    return;
  }
  const query = expires ? `?expires=${encodeURIComponent(expires)}` : '';
  await send(pathOf(table, keys) + query, {
    method: 'PUT',
    headers: {
      'Content-Type': type,
      'Idempotency-Key': name,
      ...(context ? { 'Kinfold-Context': context } : {}),
      ...condition(tag).headers,
    },
    body: value,
    signal,
  });
}

/**
 * The initial contents of the edit form. A null value means binary data, which can be replaced but
 * not edited.
 * @typedef {{ value?: string | null, type?: string, expires?: string }} Start
 */

/**
 * Creates the value, content type and TTL fields, and a function that reads them.
 * @param {Start} start
 */
function valueFields({ value = '', type = 'application/json', expires = '' }) {
  const text = h('textarea', { id: 'w-value', rows: '10', spellcheck: 'false' });
  text.value = value ?? '';
  // Browsers normalize line endings in a textarea, so send the original value if it is unedited.
  const untouched = text.value;
  const hasLongEnds = value?.includes('\r\n') ?? false;
  const written = () => {
    if (text.value === untouched) return value ?? '';
    return hasLongEnds ? text.value.replaceAll('\n', '\r\n') : text.value;
  };
  const kind = h('input', { id: 'w-type', value: type, autocomplete: 'off', spellcheck: 'false' });
  const end = h('input', {
    id: 'w-expires',
    value: expires,
    autocomplete: 'off',
    placeholder: '30d',
  });
  const hint = 'For example 30d, 2027-01-31T12:00:00Z or never. Leave empty for the table’s default.';
  const elements = [
    field(
      'Value',
      text,
      value === null && 'The current value is binary. Saving will replace it.',
    ),
    field('Content type', kind),
    field('TTL or expiry time', end, hint),
  ];
  const read = () => {
    if (isJson(kind.value)) checkJson(text.value);
    return { value: written(), type: kind.value.trim(), expires: end.value.trim() };
  };
  return { elements, read };
}

/**
 * Returns whether the table's reconciler is a data type, which is updated through operations.
 * @param {Table} definition
 * @param {AbortSignal} signal
 */
export async function takesOperations({ reconciler }, signal) {
  if (!reconciler || reconciler === 'none') return false;
  const path = `v1/reconcilers/${encodeURIComponent(reconciler)}`;
  const module = await ask(path, { signal, fine: [403, 404] });
  return module.kind === 'data-type';
}

/**
 * @param {string} reconciler
 */
function operationField(reconciler) {
  const text = h('textarea', { id: 'w-operation', rows: '4', spellcheck: 'false' });
  text.value = EXAMPLES[reconciler] ?? '';
  const hint = 'Enter JSON. If the operation is unknown, the error describes the supported ones.';
  return { text, element: field(`Operation (${reconciler})`, text, hint) };
}

/**
 * @param {string} table
 * @param {string[]} keys
 * @param {string} operation
 * @param {string} name
 * @param {AbortSignal} signal
 */
async function carryOut(table, keys, operation, name, signal) {
  checkJson(operation);
  if (isOutOfReach(keys)) throw new Mistake('Browsers cannot use this key in a URL. Use “kinfold op” instead.');
  const headers = { 'Content-Type': 'application/json', 'Idempotency-Key': name };
  const path = `${pathOf(table, keys)}/operations`;
  await send(path, { method: 'POST', headers, body: operation, signal });
  announce('Operation applied.');
}

/**
 * Opens the dialog for creating an item.
 * @param {Table} definition
 * @param {boolean} isDataType
 */
export function writeAnew({ name, sort_keys: isSorted, reconciler, consistency }, isDataType) {
  const names = new Names();
  const partition = h('input', { id: 'w-key', autocomplete: 'off', spellcheck: 'false' });
  const sort = h('input', { id: 'w-sort', autocomplete: 'off', spellcheck: 'false' });
  const { elements, read } = valueFields({});
  const operation = operationField(reconciler ?? '');
  const isStrict = consistency === 'strict';
  const beside = isStrict
    ? 'The write fails if the item already exists. To replace an item, open it and choose Edit.'
    : 'If the item already exists, this value becomes a sibling. To replace an item, open it and choose Edit.';
  confirm({
    title: `Create item in ${name}`,
    words: [
      field(isSorted ? 'Partition key' : 'Key', partition),
      isSorted && field('Sort key', sort),
      ...(isDataType ? [operation.element] : [...elements, h('p', {}, beside)]),
    ],
    verb: 'Save',
    what: 'Failed to save the item',
    act: async (signal) => {
      if (!partition.value) throw new Mistake('Enter an item key.');
      const keys = [segment(partition.value)];
      if (isSorted) keys.push(segment(sort.value));
      if (isDataType) {
        const write = names.for(JSON.stringify([keys, operation.text.value]));
        await carryOut(name, keys, operation.text.value, write, signal);
      } else {
        const said = read();
        const write = names.for(JSON.stringify([keys, said]));
        const tag = isStrict ? { tag: null } : {};
        await store({ table: name, keys, ...said, ...tag, context: null, idempotencyKey: write }, signal);
        announce('Item saved.');
      }
      location.hash = itemAddress(name, keys);
    },
  });
}

/**
 * Opens the dialog for editing an item. Saving replaces the siblings that the user has seen.
 * @param {string} table
 * @param {string[]} keys
 * @param {Start & { context: string | null, versions: number, tag?: Tag }} seen
 */
export function writeOver(table, keys, seen) {
  const names = new Names();
  const { elements, read } = valueFields(seen);
  const replaced = seen.versions === 1 ? 'the value' : `the ${counted(seen.versions, 'sibling')}`;
  const { tag } = seen;
  const concurrent =
    seen.context && seen.versions > 0
      ? `Replaces ${replaced} shown. Concurrent writes are kept as siblings.`
      : 'There is no existing value to replace.';
  const conditional = 'The write fails if another client changes the item first.';
  confirm({
    title: 'Edit item',
    words: [
      ...elements,
      h('p', {}, tag === undefined ? concurrent : conditional),
    ],
    verb: 'Save',
    what: 'Failed to save the item',
    act: async (signal) => {
      const said = read();
      const name = names.for(JSON.stringify(said));
      const condition = tag === undefined ? {} : { tag };
      const context = tag === undefined ? seen.context : null;
      await store({ table, keys, ...said, ...condition, context, idempotencyKey: name }, signal);
      announce('Item saved.');
      reload();
    },
  });
}

/**
 * @param {string} table
 * @param {string[]} keys
 * @param {string | null} context
 * @param {Tag} [tag]
 */
export function remove(table, keys, context, tag) {
  confirm({
    title: 'Delete this item?',
    words: [
      h(
        'p',
        {},
        key(keys.at(-1) ?? ''),
        ` will be deleted from ${table}. This cannot be undone.`,
      ),
      h(
        'p',
        { class: 'muted' },
        tag === undefined
          ? 'Concurrent writes are not deleted.'
          : 'The delete fails if the item has changed since you loaded it.',
      ),
    ],
    verb: 'Delete',
    isDanger: true,
    what: 'Failed to delete the item',
    act: async (signal) => {
      if (isOutOfReach(keys)) {
        const request = {
          table,
          ...keyInJson('partition_key', keys[0] ?? ''),
          ...(keys[1] === undefined ? {} : keyInJson('sort_key', keys[1])),
          ...(context && tag === undefined ? { context } : {}),
          ...condition(tag).fields,
        };
        await tell('POST', 'v1/batch', { requests: [{ delete: request }] }, signal);
      } else {
        const headers = /** @type {{ [name: string]: string }} */ ({
          ...(context ? { 'Kinfold-Context': context } : {}),
          ...condition(tag).headers,
        });
        await send(pathOf(table, keys), { method: 'DELETE', headers, signal });
      }
      announce('Item deleted.');
      reload();
    },
  });
}

/**
 * Opens the dialog for applying a data type operation.
 * @param {string} table
 * @param {string[]} keys
 * @param {string} reconciler
 */
export function operate(table, keys, reconciler) {
  const names = new Names();
  const { text, element } = operationField(reconciler);
  confirm({
    title: 'Apply operation',
    words: [element],
    verb: 'Apply',
    what: 'Operation failed',
    act: async (signal) => {
      await carryOut(table, keys, text.value, names.for(text.value), signal);
      reload();
    },
  });
}

/**
 * Opens the dialog for running a transaction on strict tables.
 * @param {Table} definition the table used in the prefilled example
 */
export function transact({ name: table, sort_keys: isSorted }) {
  const names = new Names();
  const place = (/** @type {string} */ key) => ({
    table,
    partition_key: key,
    ...(isSorted ? { sort_key: '1' } : {}),
  });
  const example = [
    { put: { ...place('one'), value: {}, if_none_match: '*' } },
    { check: { ...place('other'), if_match: '*' } },
  ];
  const text = h('textarea', { id: 'w-requests', rows: '10', spellcheck: 'false' });
  text.value = `[\n${example.map((request) => `  ${JSON.stringify(request)}`).join(',\n')}\n]`;
  const hint = 'Up to 100 put, delete, operation or check requests, across any strict tables.';
  confirm({
    title: 'Run transaction',
    words: [field('Requests', text, hint)],
    verb: 'Run',
    what: 'Transaction failed',
    act: async (signal) => {
      checkJson(text.value);
      const headers = { 'Content-Type': 'application/json', 'Idempotency-Key': names.for(text.value) };
      // Splice in the requests as text, because parsing them would round long numbers.
      const body = `{"requests":${text.value}}`;
      try {
        await ask('v1/transaction', { method: 'POST', headers, body, signal });
      } catch (error) {
        if (!(error instanceof Problem) || error.code !== 'transaction_refused') throw error;
        // A rejected transaction may succeed after the items change, so retry with a new key.
        names.for('');
        const answers = /** @type {{ code: string, detail: string }[]} */ (error.document.answers);
        const reasons = answers.flatMap(({ code, detail }, at) =>
          code === 'not_done' ? [] : [`Request ${at + 1}: ${detail}.`],
        );
        throw new Mistake(`Nothing was changed. ${reasons.join(' ')}`);
      }
      announce('Transaction committed.');
      reload();
    },
  });
}

/**
 * Dialogs that modify items. Puts, operations and transactions carry an idempotency key, so a retry
 * after a lost response is not applied twice.
 */
import { fetchJson, hasDotSegment, apiPath, Problem, send, sendJson } from './api.js';
import { announce, field, h } from './dom.js';
import { isJson, parse } from './json.js';
import { pluralize, renderKey, keyField, encodeKey } from './text.js';
import { confirmAction, itemUrl, InputError } from './ui.js';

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
export function newIdempotencyKey() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join('');
}

/** Issues idempotency keys, reusing the last key while the request is unchanged. */
class IdempotencyKeys {
  #lastRequest = '';
  #key = newIdempotencyKey();

  /** @param {string} request */
  for(request) {
    if (request !== this.#lastRequest) this.#key = newIdempotencyKey();
    this.#lastRequest = request;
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
    throw new InputError(`Invalid JSON: ${error instanceof Error ? error.message : error}`);
  }
}

/**
 * The precondition for a write to a strict table: the item's ETag, or null if the item must not
 * exist. Undefined for eventual tables.
 * @typedef {string | null | undefined} ExpectedETag
 */

/**
 * @param {ExpectedETag} tag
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
 *   context: string | null, tag?: ExpectedETag, idempotencyKey: string,
 * }} Put
 */

/**
 * Sends a write, and shows the node's warning if there is one.
 * @param {Parameters<typeof send>} request
 */
export async function sendWrite(...request) {
  const warning = (await send(...request)).headers.get('Kinfold-Warning');
  // The caller navigates next, which would close one of the console's own dialogs.
  if (warning) window.alert(`Saved with a warning.\n\n${warning}`);
}

/**
 * Writes a value, using a batch request if the key cannot appear in a URL.
 * @param {Put} put
 * @param {AbortSignal} signal
 */
async function putItem(
  { table, keys, value, type, expires, context, tag, idempotencyKey },
  signal,
) {
  if (hasDotSegment(keys)) {
    const json = isJson(type);
    const request = {
      table,
      ...keyField('partition_key', keys[0] ?? ''),
      ...(keys[1] === undefined ? {} : keyField('sort_key', keys[1])),
      ...(context ? { context } : {}),
      ...condition(tag).fields,
      ...(expires ? { expires } : {}),
      content_type: type,
      idempotency_key: idempotencyKey,
    };
    // Splice in the value as text, because parsing it would round long numbers.
    const text = JSON.stringify(request).slice(0, -1);
    const body = `{"requests":[{"put":${text},"value":${json ? value : JSON.stringify(value)}}}]}`;
    const headers = { 'Content-Type': 'application/json' };
    await sendWrite('v1/batch', { method: 'POST', headers, body, signal });
    return;
  }
  const query = expires ? `?expires=${encodeURIComponent(expires)}` : '';
  await sendWrite(apiPath(table, keys) + query, {
    method: 'PUT',
    headers: {
      'Content-Type': type,
      'Idempotency-Key': idempotencyKey,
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
 * @typedef {{ value?: string | null, type?: string, expires?: string }} InitialFields
 */

/**
 * Creates the value, content type and TTL fields, and a function that reads them.
 * @param {InitialFields} start
 */
function valueFields({ value = '', type = 'application/json', expires = '' }) {
  const text = h('textarea', { id: 'w-value', rows: '10', spellcheck: 'false' });
  text.value = value ?? '';
  // Browsers normalize line endings in a textarea, so send the original value if it is unedited.
  const initialText = text.value;
  const usesCrlf = value?.includes('\r\n') ?? false;
  const editedValue = () => {
    if (text.value === initialText) return value ?? '';
    return usesCrlf ? text.value.replaceAll('\n', '\r\n') : text.value;
  };
  const typeInput = h('input', {
    id: 'w-type',
    value: type,
    autocomplete: 'off',
    spellcheck: 'false',
  });
  const expiryInput = h('input', {
    id: 'w-expires',
    value: expires,
    autocomplete: 'off',
    placeholder: '30d',
  });
  const hint =
    'For example 30d, 2027-01-31T12:00:00Z, never or keep. Leave empty for the table’s default.';
  const elements = [
    field('Value', text, value === null && 'The current value is binary. Saving will replace it.'),
    field('Content type', typeInput),
    field('TTL or expiry time', expiryInput, hint),
  ];
  const read = () => {
    if (isJson(typeInput.value)) checkJson(text.value);
    return {
      value: editedValue(),
      type: typeInput.value.trim(),
      expires: expiryInput.value.trim(),
    };
  };
  return { elements, read };
}

/**
 * Describes the table's reconciler. The result is empty if it has none, or the user may not see it.
 * @param {Table} definition
 * @param {AbortSignal} signal
 * @returns {Promise<{ kind?: string, document?: boolean }>}
 */
export async function fetchReconciler({ reconciler }, signal) {
  if (!reconciler || reconciler === 'none') return {};
  const path = `v1/reconcilers/${encodeURIComponent(reconciler)}`;
  return fetchJson(path, { signal, allowedStatuses: [403, 404] });
}

/**
 * Returns whether the table's reconciler is a data type that is updated only through operations.
 * @param {Table} definition
 * @param {AbortSignal} signal
 */
export async function usesDataType(definition, signal) {
  const module = await fetchReconciler(definition, signal);
  return module.kind === 'data-type' && !module.document;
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
 * @param {string} idempotencyKey
 * @param {AbortSignal} signal
 */
async function applyOperation(table, keys, operation, idempotencyKey, signal) {
  checkJson(operation);
  if (hasDotSegment(keys))
    throw new InputError('Browsers cannot use this key in a URL. Use “kinfold op” instead.');
  const headers = { 'Content-Type': 'application/json', 'Idempotency-Key': idempotencyKey };
  const path = `${apiPath(table, keys)}/operations`;
  await sendWrite(path, { method: 'POST', headers, body: operation, signal });
  announce('Operation applied.');
}

/**
 * Opens the dialog for creating an item.
 * @param {Table} definition
 * @param {boolean} isDataType
 */
export function openCreateDialog(
  { name, sort_keys: hasSortKeys, reconciler, consistency },
  isDataType,
) {
  const idempotencyKeys = new IdempotencyKeys();
  const partition = h('input', { id: 'w-key', autocomplete: 'off', spellcheck: 'false' });
  const sort = h('input', { id: 'w-sort', autocomplete: 'off', spellcheck: 'false' });
  const { elements, read } = valueFields({});
  const operation = operationField(reconciler ?? '');
  const isStrict = consistency === 'strict';
  const existingItemNote = isStrict
    ? 'The write fails if the item already exists. To replace an item, open it and choose Edit.'
    : 'If the item already exists, this value is merged with it or becomes a sibling. To replace an item, open it and choose Edit.';
  confirmAction({
    title: `Create item in ${name}`,
    content: [
      field(hasSortKeys ? 'Partition key' : 'Key', partition),
      hasSortKeys && field('Sort key', sort),
      ...(isDataType ? [operation.element] : [...elements, h('p', {}, existingItemNote)]),
    ],
    submitLabel: 'Save',
    errorTitle: 'Failed to save the item',
    action: async (signal) => {
      if (!partition.value) throw new InputError('Enter an item key.');
      const keys = [encodeKey(partition.value)];
      if (hasSortKeys) keys.push(encodeKey(sort.value));
      if (isDataType) {
        const idempotencyKey = idempotencyKeys.for(JSON.stringify([keys, operation.text.value]));
        await applyOperation(name, keys, operation.text.value, idempotencyKey, signal);
      } else {
        const fields = read();
        const idempotencyKey = idempotencyKeys.for(JSON.stringify([keys, fields]));
        const tag = isStrict ? { tag: null } : {};
        await putItem(
          { table: name, keys, ...fields, ...tag, context: null, idempotencyKey },
          signal,
        );
        announce('Item saved.');
      }
      location.hash = itemUrl(name, keys);
    },
  });
}

/**
 * Opens the dialog for editing an item. Saving replaces the siblings that the user has seen.
 * @param {string} table
 * @param {string[]} keys
 * @param {InitialFields & { context: string | null, siblingCount: number, tag?: ExpectedETag }} current
 */
export function openEditDialog(table, keys, current) {
  const idempotencyKeys = new IdempotencyKeys();
  const { elements, read } = valueFields(current);
  const replaced =
    current.siblingCount === 1 ? 'the value' : `the ${pluralize(current.siblingCount, 'sibling')}`;
  const { tag } = current;
  const concurrent =
    current.context && current.siblingCount > 0
      ? `Replaces ${replaced} shown. Concurrent writes are merged or kept as siblings.`
      : 'There is no existing value to replace.';
  const conditional = 'The write fails if another client changes the item first.';
  confirmAction({
    title: 'Edit item',
    content: [...elements, h('p', {}, tag === undefined ? concurrent : conditional)],
    submitLabel: 'Save',
    errorTitle: 'Failed to save the item',
    action: async (signal) => {
      const fields = read();
      const idempotencyKey = idempotencyKeys.for(JSON.stringify(fields));
      const condition = tag === undefined ? {} : { tag };
      const context = tag === undefined ? current.context : null;
      await putItem({ table, keys, ...fields, ...condition, context, idempotencyKey }, signal);
      announce('Item saved.');
      reload();
    },
  });
}

/**
 * @param {string} table
 * @param {string[]} keys
 * @param {string | null} context
 * @param {ExpectedETag} [tag]
 */
export function openDeleteDialog(table, keys, context, tag) {
  confirmAction({
    title: 'Delete this item?',
    content: [
      h(
        'p',
        {},
        renderKey(keys.at(-1) ?? ''),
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
    submitLabel: 'Delete',
    isDanger: true,
    errorTitle: 'Failed to delete the item',
    action: async (signal) => {
      if (hasDotSegment(keys)) {
        const request = {
          table,
          ...keyField('partition_key', keys[0] ?? ''),
          ...(keys[1] === undefined ? {} : keyField('sort_key', keys[1])),
          ...(context && tag === undefined ? { context } : {}),
          ...condition(tag).fields,
        };
        await sendJson('POST', 'v1/batch', { requests: [{ delete: request }] }, signal);
      } else {
        const headers = /** @type {{ [name: string]: string }} */ ({
          ...(context ? { 'Kinfold-Context': context } : {}),
          ...condition(tag).headers,
        });
        await send(apiPath(table, keys), { method: 'DELETE', headers, signal });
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
export function openOperationDialog(table, keys, reconciler) {
  const idempotencyKeys = new IdempotencyKeys();
  const { text, element } = operationField(reconciler);
  confirmAction({
    title: 'Apply operation',
    content: [element],
    submitLabel: 'Apply',
    errorTitle: 'Operation failed',
    action: async (signal) => {
      await applyOperation(table, keys, text.value, idempotencyKeys.for(text.value), signal);
      reload();
    },
  });
}

/**
 * Opens the dialog for running a transaction on strict tables.
 * @param {Table} definition the table used in the prefilled example
 */
export function openTransactionDialog({ name: table, sort_keys: hasSortKeys }) {
  const idempotencyKeys = new IdempotencyKeys();
  const itemRef = (/** @type {string} */ key) => ({
    table,
    partition_key: key,
    ...(hasSortKeys ? { sort_key: '1' } : {}),
  });
  const example = [
    { put: { ...itemRef('one'), value: {}, if_none_match: '*' } },
    { check: { ...itemRef('other'), if_match: '*' } },
  ];
  const text = h('textarea', { id: 'w-requests', rows: '10', spellcheck: 'false' });
  text.value = `[\n${example.map((request) => `  ${JSON.stringify(request)}`).join(',\n')}\n]`;
  const hint = 'Up to 100 put, delete, operation or check requests, across any strict tables.';
  confirmAction({
    title: 'Run transaction',
    content: [field('Requests', text, hint)],
    submitLabel: 'Run',
    errorTitle: 'Transaction failed',
    action: async (signal) => {
      checkJson(text.value);
      const headers = {
        'Content-Type': 'application/json',
        'Idempotency-Key': idempotencyKeys.for(text.value),
      };
      // Splice in the requests as text, because parsing them would round long numbers.
      const body = `{"requests":${text.value}}`;
      try {
        await sendWrite('v1/transaction', { method: 'POST', headers, body, signal });
      } catch (error) {
        if (!(error instanceof Problem) || error.code !== 'transaction_refused') throw error;
        // A rejected transaction may succeed after the items change, so retry with a new key.
        idempotencyKeys.for('');
        const results = /** @type {{ code: string, detail: string }[]} */ (error.document.answers);
        const reasons = results.flatMap(({ code, detail }, index) =>
          code === 'not_done' ? [] : [`Request ${index + 1}: ${detail}.`],
        );
        throw new InputError(`Nothing was changed. ${reasons.join(' ')}`);
      }
      announce('Transaction committed.');
      reload();
    },
  });
}

/**
 * The buttons and dialogs that change items.
 */
import { Problem } from './api.js';
import { announce, field, h } from './dom.js';
import { Attempts, jsonBody, readItem, sendWrite, writeItem } from './item-api.js';
import { encodeKey, pluralize, renderKeys } from './text.js';
import { confirmAction, InputError, itemUrl, reloadView, runOrShowError } from './ui.js';
import { checkJson, valueForm } from './value-form.js';

/** @typedef {import('./types.js').Capabilities} Capabilities */
/** @typedef {import('./item-api.js').ItemRef} ItemRef */
/** @typedef {import('./item-api.js').Read} Read */
/** @typedef {import('./item-api.js').Write} Write */

/**
 * The version of an item that the user has seen.
 * @typedef {Pick<Read, 'exists' | 'context' | 'siblingCount'>} Seen
 */

/** An example operation for each built-in data type. */
const EXAMPLES = /** @type {{ [name: string]: string }} */ ({
  'or-cart': '{"add": "apple", "quantity": 2}',
  'pn-counter': '{"add": 1}',
  counter: '{"add": 1}',
  'or-set': '{"add": "red"}',
  'lww-map': '{"set": {"name": "Ada"}}',
  text: '{"at": 0, "insert": "Hello"}',
  list: '{"insert": "milk"}',
});

/**
 * Returns how the console changes a table's items, or null if it cannot.
 * @param {Capabilities} table
 * @returns {'put' | 'operation' | null}
 */
export function writeKind({ writes, document, reconciler }) {
  // Yjs operations are binary, so they cannot be typed.
  if (writes.length === 0 || reconciler === 'yjs') return null;
  return writes.includes('operation') && !document ? 'operation' : 'put';
}

/**
 * Returns the text that is the same for all attempts of a write.
 * @param {string[]} keys
 * @param {Omit<Write, 'context'>} write
 */
const fingerprintOf = (keys, { body, expires }) =>
  JSON.stringify([keys, body?.type, body?.bytes.toBase64(), expires]);

/**
 * Returns whether a table's reconciler could let a write override another that it has not seen, as
 * `lww` does. A strict table rejects such a write itself, and a data type merges it.
 * @param {Capabilities} table
 * @param {Write['kind']} kind
 */
function mayOverride({ consistency, reconciler, writes }, kind) {
  const isMergedByDataType = writes.includes('operation') && kind !== 'delete';
  return consistency === 'eventual' && reconciler !== null && !isMergedByDataType;
}

/**
 * Returns whether a write fails if its item has changed since it was shown.
 * @param {Capabilities} table
 * @param {Write['kind']} kind
 */
const isConditional = (table, kind) => table.consistency === 'strict' || mayOverride(table, kind);

/** @param {unknown} error */
function ignoreModuleFailure(error) {
  if (error instanceof Problem && error.code === 'reconcile_failed') return null;
  throw error;
}

/**
 * Returns the action of a dialog that changes an item and then reloads the view.
 * @param {ItemRef} item
 * @param {() => Promise<Write>} readWrite reads the dialog's fields
 * @param {string} confirmation
 * @returns {(signal: AbortSignal) => Promise<void>}
 */
function writeAction(item, readWrite, confirmation) {
  const attempts = new Attempts();
  return async (signal) => {
    const write = await readWrite();
    const fingerprint = fingerprintOf(item.keys, write);
    if (mayOverride(item.table, write.kind) && !attempts.isRetry(fingerprint)) {
      // An item that its module cannot read must remain deletable.
      const current = await readItem(item, signal).catch(ignoreModuleFailure);
      if (current && current.context !== write.context)
        throw new InputError('Another client changed the item. Read it again, then retry.');
    }
    await attempts.run(fingerprint, (key) => writeItem(item, write, key, signal));
    announce(confirmation);
    reloadView();
  };
}

/**
 * Creates the field for an operation, and a function that reads it.
 * @param {Capabilities} table
 */
function operationForm({ reconciler }) {
  const text = h('textarea', { id: 'w-operation', rows: '4', spellcheck: 'false' });
  text.value = EXAMPLES[reconciler ?? ''] ?? '';
  const hint = 'Enter JSON. If the operation is unknown, the error describes the supported ones.';
  const read = async () => {
    checkJson(text.value);
    return { body: jsonBody(text.value) };
  };
  return { elements: [field(`Operation (${reconciler})`, text, hint)], read };
}

/**
 * Opens the dialog for creating an item. It never changes an item that exists.
 * @param {Capabilities} table
 * @param {'put' | 'operation'} kind
 */
export function openCreateDialog(table, kind) {
  const { name, sort_keys: hasSortKeys } = table;
  const partition = h('input', { id: 'w-key', autocomplete: 'off', spellcheck: 'false' });
  const sort = h('input', { id: 'w-sort', autocomplete: 'off', spellcheck: 'false' });
  const form = kind === 'put' ? valueForm(table, false, null) : operationForm(table);
  const attempts = new Attempts();
  /** @type {Map<string, string>} the context of each item that was found missing, by its URL */
  const contexts = new Map();
  confirmAction({
    title: `Create item in ${name}`,
    content: [
      field(hasSortKeys ? 'Partition key' : 'Key', partition),
      hasSortKeys && field('Sort key', sort),
      ...form.elements,
      h('p', {}, 'The write fails if the item already exists.'),
    ],
    submitLabel: 'Save',
    errorTitle: 'Failed to save the item',
    action: async (signal) => {
      if (!partition.value) throw new InputError('Enter an item key.');
      if (hasSortKeys && !sort.value) throw new InputError('Enter a sort key.');
      const keys = (hasSortKeys ? [partition, sort] : [partition]).map((it) => encodeKey(it.value));
      const [item, url] = [{ table, keys }, itemUrl(name, keys)];
      const write = { kind, ...(await form.read()) };
      const fingerprint = fingerprintOf(keys, write);
      // A retry could find the item that its first attempt has created.
      if (!attempts.isRetry(fingerprint)) {
        const { exists, context } = await readItem(item, signal);
        if (exists)
          throw new InputError('The item already exists. Open it to change it, or use another key.');
        contexts.set(url, context);
      }
      const context = contexts.get(url) ?? '';
      await attempts.run(fingerprint, (key) => writeItem(item, { ...write, context }, key, signal));
      announce('Item saved.');
      location.hash = url;
    },
  });
}

/**
 * Opens the dialog for editing an item. Saving replaces the siblings that the user has seen.
 * @param {ItemRef} item
 * @param {Seen} seen
 * @param {import('./item-api.js').Value | null} value
 */
export function openEditDialog(item, { exists, context, siblingCount }, value) {
  const { elements, read } = valueForm(item.table, exists, value);
  const replaced = siblingCount === 1 ? 'the value' : `the ${pluralize(siblingCount, 'sibling')}`;
  const concurrent = exists
    ? `Replaces ${replaced} shown. Concurrent writes are merged or kept as siblings.`
    : 'There is no existing value to replace.';
  const conditional = 'The write fails if another client changes the item first.';
  confirmAction({
    title: 'Edit item',
    content: [...elements, h('p', {}, isConditional(item.table, 'put') ? conditional : concurrent)],
    submitLabel: 'Save',
    errorTitle: 'Failed to save the item',
    action: writeAction(item, async () => ({ kind: 'put', context, ...(await read()) }), 'Item saved.'),
  });
}

/**
 * @param {ItemRef} item
 * @param {Seen} seen
 */
function openDeleteDialog(item, { context }) {
  const { table, keys } = item;
  const concurrent = isConditional(table, 'delete')
    ? 'The delete fails if the item has changed since you loaded it.'
    : 'Concurrent writes are not deleted.';
  confirmAction({
    title: 'Delete this item?',
    content: [
      h('p', {}, ...renderKeys(keys), ` will be deleted from ${table.name}. This cannot be undone.`),
      h('p', { class: 'muted' }, concurrent),
    ],
    submitLabel: 'Delete',
    isDanger: true,
    errorTitle: 'Failed to delete the item',
    action: writeAction(item, async () => ({ kind: 'delete', context }), 'Item deleted.'),
  });
}

/**
 * @param {ItemRef} item
 * @param {Seen} seen
 */
function openOperationDialog(item, { context }) {
  const { elements, read } = operationForm(item.table);
  confirmAction({
    title: 'Apply operation',
    content: elements,
    submitLabel: 'Apply',
    errorTitle: 'Operation failed',
    action: writeAction(
      item,
      async () => ({ kind: 'operation', context, ...(await read()) }),
      'Operation applied.',
    ),
  });
}

/**
 * Returns the buttons of an item's page that change the item.
 * @param {ItemRef} item
 * @param {Seen} seen the version that the page shows
 * @param {Element} problems receives an error
 * @param {AbortSignal} signal
 */
export function writeButtons(item, seen, problems, signal) {
  const edit = () =>
    runOrShowError(problems, 'Failed to load the item', async () => {
      const current = await readItem(item, signal);
      // The dialog cannot show unmerged siblings, so it replaces only those on the page.
      const hasSiblings = current.exists && !current.value;
      openEditDialog(item, hasSiblings ? seen : current, current.value);
    });
  const kind = writeKind(item.table);
  return [
    kind === 'put' && h('button', { onclick: edit }, seen.exists ? 'Edit…' : 'Create…'),
    kind === 'operation' &&
      h('button', { onclick: () => openOperationDialog(item, seen) }, 'Apply operation…'),
    seen.exists &&
      item.table.writes.includes('delete') &&
      h('button', { onclick: () => openDeleteDialog(item, seen) }, 'Delete…'),
  ];
}

/**
 * Opens the dialog for running a transaction on strict tables.
 * @param {Capabilities} table the table used in the prefilled example
 */
export function openTransactionDialog({ name: table, sort_keys: hasSortKeys }) {
  const attempts = new Attempts();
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
      // Splice in the requests as text, because parsing them would round long numbers.
      const body = `{"requests":${text.value}}`;
      try {
        await attempts.run(body, (key) => {
          const headers = { 'Content-Type': 'application/json', 'Idempotency-Key': key };
          return sendWrite('v1/transaction', { method: 'POST', headers, body, signal });
        });
      } catch (error) {
        if (!(error instanceof Problem) || error.code !== 'transaction_refused') throw error;
        const results = /** @type {{ code: string, detail: string }[]} */ (error.document.answers);
        const reasons = results.flatMap(({ code, detail }, index) =>
          code === 'not_done' ? [] : [`Request ${index + 1}: ${detail}.`],
        );
        throw new InputError(`Nothing was changed. ${reasons.join(' ')}`);
      }
      announce('Transaction committed.');
      reloadView();
    },
  });
}

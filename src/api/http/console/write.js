/**
 * Writes, each after a look at what it will do. A write has a name, so that sending it again after
 * an answer got lost does not do it twice.
 */
import { ask, isOutOfReach, pathOf, Problem, send, tell } from './api.js';
import { announce, field, h } from './dom.js';
import { isJson, parse } from './json.js';
import { counted, key, keyInJson, segment } from './text.js';
import { confirm, itemAddress, Mistake } from './ui.js';

/** @typedef {import('./types.js').Table} Table */

/** Operations of the built-in data types, as examples. */
const EXAMPLES = /** @type {{ [name: string]: string }} */ ({
  'or-cart': '{"add": "apple", "quantity": 2}',
  'pn-counter': '{"add": 1}',
  'or-set': '{"add": "red"}',
  'lww-map': '{"set": {"name": "Ada"}}',
  text: '{"at": 0, "insert": "Hello"}',
  list: '{"insert": "milk"}',
});

/** A name that no other write has. */
function newName() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join('');
}

/** Names a write for as long as it stays the same. */
class Names {
  #of = '';
  #name = newName();

  /** @param {string} write */
  for(write) {
    if (write !== this.#of) this.#name = newName();
    this.#of = write;
    return this.#name;
  }
}

/** Has the view read again what it shows. */
function reload() {
  window.dispatchEvent(new Event('hashchange'));
}

/** @param {string} text */
function checkJson(text) {
  try {
    parse(text);
  } catch (error) {
    throw new Mistake(`This is no JSON: ${error instanceof Error ? error.message : error}`);
  }
}

/**
 * What must be so for a write to a strict table: the item is still the one with this tag, or with
 * null there is none. Undefined in eventual tables.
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
 *   context: string | null, tag?: Tag, name: string,
 * }} Put
 */

/**
 * Stores a value. What a browser cannot say in a path goes into a batch of one.
 * @param {Put} put
 * @param {AbortSignal} signal
 */
async function store({ table, keys, value, type, expires, context, tag, name }, signal) {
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
    // The value goes in as it was typed: to parse it would round its numbers.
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
 * What the fields begin with. A value of null is bytes that are no text, and cannot be changed
 * here, only replaced.
 * @typedef {{ value?: string | null, type?: string, expires?: string }} Start
 */

/**
 * The fields of a value.
 * @param {Start} start
 */
function valueFields({ value = '', type = 'application/json', expires = '' }) {
  const text = h('textarea', { id: 'w-value', rows: '10', spellcheck: 'false' });
  text.value = value ?? '';
  // Browsers make all line ends the same: what nobody touched is sent as it came.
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
  const hint = 'Like 30d, 2027-01-31T12:00:00Z or never. Empty: as the table says.';
  const elements = [
    field(
      'Value',
      text,
      value === null && 'There are bytes now that are no text. What you write replaces them.',
    ),
    field('Content type', kind),
    field('Ends after', end, hint),
  ];
  const read = () => {
    if (isJson(kind.value)) checkJson(text.value);
    return { value: written(), type: kind.value.trim(), expires: end.value.trim() };
  };
  return { elements, read };
}

/**
 * Whether clients of a table send operations and not values.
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
  const hint = 'JSON. If the module does not know it, it says what it takes.';
  return { text, element: field(`Operation of ${reconciler}`, text, hint) };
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
  if (isOutOfReach(keys)) throw new Mistake('Browsers cannot ask for this key. “kinfold op” can.');
  const headers = { 'Content-Type': 'application/json', 'Idempotency-Key': name };
  const path = `${pathOf(table, keys)}/operations`;
  await send(path, { method: 'POST', headers, body: operation, signal });
  announce('The operation is carried out.');
}

/**
 * Writes an item that may not be there yet.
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
    ? 'If the item is there already, nothing is written. To replace it, open it and change it there.'
    : 'If the item is there already, this becomes a concurrent version beside what it has. To replace it, open it and change it there.';
  confirm({
    title: `Write an item of ${name}`,
    words: [
      field(isSorted ? 'Partition key' : 'Key', partition),
      isSorted && field('Sort key', sort),
      ...(isDataType ? [operation.element] : [...elements, h('p', {}, beside)]),
    ],
    verb: 'Write',
    what: 'The item was not written',
    act: async (signal) => {
      if (!partition.value) throw new Mistake('The item needs a key.');
      const keys = [segment(partition.value)];
      if (isSorted) keys.push(segment(sort.value));
      if (isDataType) {
        const write = names.for(JSON.stringify([keys, operation.text.value]));
        await carryOut(name, keys, operation.text.value, write, signal);
      } else {
        const said = read();
        const write = names.for(JSON.stringify([keys, said]));
        const tag = isStrict ? { tag: null } : {};
        await store({ table: name, keys, ...said, ...tag, context: null, name: write }, signal);
        announce('The item is written.');
      }
      location.hash = itemAddress(name, keys);
    },
  });
}

/**
 * Replaces all versions that the reader has seen.
 * @param {string} table
 * @param {string[]} keys
 * @param {Start & { context: string | null, versions: number, tag?: Tag }} seen
 */
export function writeOver(table, keys, seen) {
  const names = new Names();
  const { elements, read } = valueFields(seen);
  const replaced = seen.versions === 1 ? 'the version' : `the ${counted(seen.versions, 'version')}`;
  const { tag } = seen;
  const concurrent =
    seen.context && seen.versions > 0
      ? `Replaces ${replaced} that you see. What somebody else writes meanwhile stays beside it.`
      : 'There is no version to replace.';
  const conditional = 'If somebody else writes it before you do, nothing is written.';
  confirm({
    title: 'Change this item',
    words: [
      ...elements,
      h('p', {}, tag === undefined ? concurrent : conditional),
    ],
    verb: 'Write',
    what: 'The item was not written',
    act: async (signal) => {
      const said = read();
      const name = names.for(JSON.stringify(said));
      const condition = tag === undefined ? {} : { tag };
      const context = tag === undefined ? seen.context : null;
      await store({ table, keys, ...said, ...condition, context, name }, signal);
      announce('The item is written.');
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
        ` of ${table} is deleted for all clients. There is no way back.`,
      ),
      h(
        'p',
        { class: 'muted' },
        tag === undefined
          ? 'A version that you have not seen stays.'
          : 'If somebody has changed it since you read it, it stays.',
      ),
    ],
    verb: 'Delete',
    isDanger: true,
    what: 'The item was not deleted',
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
      announce('The item is deleted.');
      reload();
    },
  });
}

/**
 * Sends an operation of a data type.
 * @param {string} table
 * @param {string[]} keys
 * @param {string} reconciler
 */
export function operate(table, keys, reconciler) {
  const names = new Names();
  const { text, element } = operationField(reconciler);
  confirm({
    title: 'Send an operation',
    words: [element],
    verb: 'Send',
    what: 'The operation was not carried out',
    act: async (signal) => {
      await carryOut(table, keys, text.value, names.for(text.value), signal);
      reload();
    },
  });
}

/**
 * Sends writes to strict tables that happen together, or not at all.
 * @param {Table} definition the table of the example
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
  const hint = 'Up to 100 of put, delete, operation and check, in any strict tables.';
  confirm({
    title: 'Send a transaction',
    words: [field('Requests', text, hint)],
    verb: 'Send',
    what: 'The transaction was not carried out',
    act: async (signal) => {
      checkJson(text.value);
      const headers = { 'Content-Type': 'application/json', 'Idempotency-Key': names.for(text.value) };
      // The requests go in as they were typed: to parse them would round their numbers.
      const body = `{"requests":${text.value}}`;
      try {
        await ask('v1/transaction', { method: 'POST', headers, body, signal });
      } catch (error) {
        if (!(error instanceof Problem) || error.code !== 'transaction_refused') throw error;
        // The same may succeed once the items are others, so it is a new one then.
        names.for('');
        const answers = /** @type {{ code: string, detail: string }[]} */ (error.document.answers);
        const reasons = answers.flatMap(({ code, detail }, at) =>
          code === 'not_done' ? [] : [`Request ${at + 1}: ${detail}.`],
        );
        throw new Mistake(`Nothing was changed. ${reasons.join(' ')}`);
      }
      announce('The transaction is done.');
      reload();
    },
  });
}

/**
 * The item page: the value that reads return, the item's siblings and the state of each replica.
 */
import { ask, isOutOfReach, pathOf, send, tell } from './api.js';
import { announce, facts, h, replace, state, table } from './dom.js';
import { definitionOf, valueOf } from './items.js';
import { compact, isJson } from './json.js';
import {
  bytes,
  bytesOf,
  counted,
  digest,
  duration,
  key,
  keyInJson,
  keyText,
  number,
  plain,
  time,
  utf8,
} from './text.js';
import { showStrict } from './strict.js';
import { address, attempt, heading, section, tableAddress } from './ui.js';
import { valueInJson, valueOfBytes, valueOfText } from './value.js';
import { operate, remove, takesOperations, writeOver } from './write.js';

/** @typedef {import('./types.js').ExplainedSibling} ExplainedSibling */
/** @typedef {import('./types.js').Explanation} Explanation */
/** @typedef {import('./types.js').Item} Item */
/** @typedef {import('./types.js').StoredSibling} StoredSibling */
/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** The severity and label for each outcome of a read. */
const OUTCOMES = /** @type {{ [outcome: string]: ['good' | 'warn' | 'bad' | 'idle', string] }} */ ({
  value: ['good', 'Single value, no conflict'],
  folded: ['good', 'Siblings merged into one value'],
  rendered: ['good', 'Single state, no conflict'],
  deleted: ['idle', 'Deleted or expired'],
  absent: ['idle', 'Item not found'],
  siblings: ['warn', 'Conflict: the table has no reconciler'],
  unresolved: ['warn', 'Conflict: left unresolved by the module'],
  failed: ['bad', 'The module failed'],
  missing: ['warn', 'This node does not have the module yet'],
  overloaded: ['warn', 'Not merged: the node is overloaded'],
  quarantined: ['bad', 'The module is quarantined'],
  refused: ['bad', 'Too few replicas responded'],
});

/**
 * Reads an item's exact value and the causal context needed to overwrite it.
 * @param {string} name
 * @param {string[]} keys
 * @param {AbortSignal} signal
 */
async function read(name, keys, signal) {
  const response = await send(pathOf(name, keys), { signal, fine: [300, 404] });
  const context = response.headers.get('Kinfold-Context');
  const versions = Number(response.headers.get('Kinfold-Siblings') ?? 0);
  if (response.status !== 200) return { context, versions };
  const type = response.headers.get('Content-Type') ?? '';
  const expires = response.headers.get('Kinfold-Expires') ?? '';
  const value = utf8(new Uint8Array(await response.arrayBuffer()));
  return { value, type, expires, context, versions };
}

/**
 * Renders one sibling as a card.
 * @param {ExplainedSibling} sibling
 * @param {StoredSibling | undefined} stored
 * @param {{ isDataType: boolean, isShown: boolean, keep: (() => void) | null }} options `hideValue`
 *   is set if the page already shows this value
 */
function version(sibling, stored, { isDataType, isShown, keep }) {
  const { node, written_at: written, deleted, size_bytes: size, held_by: held } = sibling;
  const made = sibling.made_by_fold ? 'Merged on' : deleted ? 'Deleted via' : 'Written via';
  const title = h('h3', {}, `${made} ${node}`);
  const about = facts([
    ['Content type', deleted ? null : plain(sibling.content_type)],
    ['Size', deleted ? null : bytes(size)],
    ['Expires', stored?.expires ? time(stored.expires) : null],
    ['Stored on', held.join(', ')],
    ['Dot', h('code', {}, sibling.dot)],
  ]);
  let value = null;
  if (isShown) value = null;
  else if (isDataType)
    value = h('p', { class: 'muted' }, 'Internal state that only the module can decode.');
  else if (!deleted && stored?.value)
    value = valueOfBytes(bytesOf(stored.value), stored.content_type);
  else if (!deleted && stored) value = valueOfBytes(new Uint8Array(), stored.content_type);
  else if (!deleted)
    value = h('p', { class: 'muted' }, 'This sibling was overwritten while the page loaded. Refresh the item.');
  const button = keep && h('button', { onclick: keep }, 'Resolve with this value…');
  return h(
    'li',
    { class: 'version' },
    title,
    time(written, { precise: true }),
    value,
    about,
    button,
  );
}

/** @param {Explanation} explanation */
function copies({ replicas }) {
  const states = new Set(replicas.map((one) => one.state).filter(Boolean));
  const saw = /** @type {{ [saw: string]: import('./dom.js').Child }} */ ({
    nothing: state('idle', 'no data'),
    failed: state('bad', 'failed'),
    silent: state('idle', 'not awaited'),
  });
  const rows = replicas.map((one) => [
    one.node,
    one.primary ? 'primary' : 'fallback',
    one.saw === 'state' ? counted(one.siblings?.length ?? 0, 'sibling') : saw[one.saw],
    one.state ? h('code', {}, one.state.slice(0, 12)) : '–',
  ]);
  const columns = [{ title: 'Node' }, { title: 'Role' }, { title: 'Response' }, { title: 'State hash' }];
  const words =
    states.size > 1
      ? 'The replicas differ. Read repair and anti-entropy will synchronize them.'
      : 'Replicas with the same state hash are in sync.';
  return section('Replicas', h('p', { class: 'muted' }, words), table('Replicas', columns, rows));
}

/**
 * Renders the exact value that clients read. Avoids the copy in the explain response where
 * possible, because it has reordered fields and rounded numbers.
 * @param {Explanation} explanation
 * @param {StoredSibling | undefined} only the item's only sibling, if reads return it unchanged
 * @param {() => ReturnType<typeof read>} ask
 */
async function answerOf(explanation, only, ask) {
  if (only) return valueOfBytes(bytesOf(only.value ?? ''), only.content_type);
  if (!['folded', 'rendered'].includes(explanation.outcome)) return valueInJson(explanation);
  const { value, type } = await ask();
  return value ? valueOfText(value, type) : valueInJson(explanation);
}

/**
 * @param {View} view
 * @param {Table} definition
 * @param {string[]} keys
 * @param {Element} place
 */
async function showExplained(view, definition, keys, place) {
  const { signal } = view;
  const { name } = definition;
  const path = pathOf(name, keys);
  const all = view.query.get('all') ? '&r=all' : '';
  const [explanation, stored, isDataType] = await Promise.all([
    /** @type {Promise<Explanation>} */ (ask(`${path}?explain=true${all}`, { signal })),
    /** @type {Promise<{ siblings?: StoredSibling[] }>} */ (
      ask(`${path}?siblings=true`, { signal, fine: [404, 503] })
    ),
    takesOperations(definition, signal),
  ]);
  const { siblings, outcome, reconciler, fuel, time_us: took } = explanation;
  const [mood, words] = OUTCOMES[outcome] ?? ['idle', outcome];
  announce(words);
  const isThere = !['absent', 'deleted', 'refused'].includes(outcome);
  const change = async () => {
    await attempt(problems, 'Failed to load the item', async () => {
      const now = await read(name, keys, signal);
      // If the dialog cannot show the new value, use the context of the siblings on the page, so
      // that the write never overwrites data the user has not seen.
      const { context = null } = explanation;
      const seen = typeof now.value === 'string' ? {} : { context, versions: siblings.length };
      writeOver(name, keys, { ...now, ...seen });
    });
  };
  const settle = (/** @type {StoredSibling} */ one) => () => {
    const value = utf8(bytesOf(one.value ?? ''));
    if (value === null) return;
    const { context = null } = explanation;
    const { content_type: type, expires = '' } = one;
    writeOver(name, keys, { value, type, expires, context, versions: siblings.length });
  };
  const problems = h('div');
  const buttons = h(
    'div',
    { class: 'buttons' },
    isDataType
      ? h(
          'button',
          { onclick: () => operate(name, keys, definition.reconciler ?? '') },
          'Apply operation…',
        )
      : h('button', { onclick: () => void change() }, isThere ? 'Edit…' : 'Create…'),
    isThere &&
      h('button', { onclick: () => remove(name, keys, explanation.context ?? null) }, 'Delete…'),
    h(
      'button',
      { id: 'again', onclick: () => void attempt(place, 'Failed to load the item', again) },
      'Refresh',
    ),
    h('a', { href: address(['cluster'], { table: name, key: keys[0] ?? null }) }, 'Locate on the ring'),
  );
  const again = async () => {
    await showExplained(view, definition, keys, place);
    document.getElementById('again')?.focus();
  };
  const only = outcome === 'value' && siblings.length === 1 ? stored.siblings?.[0] : undefined;
  const value = await answerOf(explanation, only, () => read(name, keys, signal));
  const hasValue = ['value', 'folded', 'rendered'].includes(outcome);
  const ends = stored.siblings?.find((one) => one.expires)?.expires;
  const answer = section(
    'Read result',
    h('div', { class: 'lead' }, state(mood, words)),
    hasValue && value,
    explanation.reason && h('p', {}, 'Reason: ', plain(explanation.reason)),
    h('p', { class: 'story' }, plain(explanation.story)),
    facts([
      [
        'Reconciler',
        reconciler && typeof fuel === 'number'
          ? h('span', {}, reconciler.name, ' ', digest(reconciler.digest))
          : null,
      ],
      ['Cost', typeof fuel === 'number' ? `${number(fuel)} fuel, ${duration(took ?? 0)}` : null],
      ['Expires', siblings.length === 1 && ends ? time(ends) : null],
    ]),
  );
  const inOrder = [...siblings].sort((one, other) => (one.written_at < other.written_at ? -1 : 1));
  const versions = inOrder.map((one) => {
    const found = stored.siblings?.find(({ dot }) => dot === one.dot);
    const isChoice = siblings.length > 1 && !isDataType && found?.value;
    const isText = isChoice && utf8(bytesOf(found.value ?? '')) !== null;
    const isShown = only !== undefined;
    return version(one, found, { isDataType, isShown, keep: isText ? settle(found) : null });
  });
  replace(
    place,
    buttons,
    problems,
    answer,
    versions.length > 0 &&
      section(
        versions.length === 1 ? 'Last write' : `${versions.length} siblings`,
        versions.length > 1 &&
          h(
            'p',
            { class: 'muted' },
            'These values were written concurrently. To resolve the conflict, read the item and write it back with its causal context.',
          ),
        h('ol', { class: versions.length > 1 ? 'versions many' : 'versions' }, ...versions),
      ),
    copies(explanation),
    !all &&
      explanation.replicas.some(({ saw }) => saw === 'silent') &&
      h('p', {}, h('a', { href: `${location.hash.split('?')[0]}?all=1` }, 'Read from all replicas')),
  );
}

/**
 * Shows an item whose key is `.` or `..`, which browsers can only read in a batch request.
 * @param {View} view
 * @param {Table} definition
 * @param {string[]} keys
 * @param {Element} place
 */
async function showFromBatch({ signal }, { name, consistency }, keys, place) {
  const request = {
    table: name,
    ...keyInJson('partition_key', keys[0] ?? ''),
    ...(keys[1] === undefined ? {} : keyInJson('sort_key', keys[1])),
  };
  const { answers } = await tell('POST', 'v1/batch', { requests: [{ get: request }] }, signal);
  /** @type {Item & { status: number, detail?: string }} */
  const item = answers[0];
  const isThere = item.status === 200;
  const condition = consistency === 'strict' ? { tag: item.etag ?? null } : {};
  const { content_type: type, context = null, siblings: versions = 0, expires = '' } = item;
  const change = () => {
    const text =
      typeof item.value === 'string' && !isJson(type) ? item.value : compact(item.value ?? null);
    const start = isThere ? { value: bytes ? null : text, type: type ?? '', expires } : {};
    writeOver(name, keys, { ...start, context, versions, ...condition });
  };
  const bytes = item.value_base64 === undefined ? null : bytesOf(item.value_base64);
  const value = bytes
    ? valueOfBytes(bytes, type)
    : isThere && valueInJson({ value: item.value, content_type: type ?? null });
  replace(
    place,
    h(
      'p',
      { class: 'muted' },
      'Browsers cannot use this key in a URL, so only the value is shown. Use “kinfold get --explain” for details.',
    ),
    section('Read result', isThere ? value : (item.detail ?? valueOf(item))),
    h(
      'div',
      { class: 'buttons' },
      h('button', { onclick: change }, 'Edit…'),
      isThere && h('button', { onclick: () => remove(name, keys, context, condition.tag) }, 'Delete…'),
    ),
  );
}

/** @param {View} view */
export function showItem(view) {
  const { main, path, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const keys = path.slice(3);
  const place = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const shown = keys.flatMap((one, rank) => [
    rank > 0 && h('span', { class: 'muted' }, ' / '),
    key(one),
  ]);
  const crumbs = h(
    'p',
    { class: 'crumbs' },
    h('a', { href: address(['tables']) }, 'Tables'),
    ' / ',
    h('a', { href: tableAddress(name) }, plain(name)),
    ' /',
  );
  replace(
    main,
    crumbs,
    heading(h('span', { 'aria-label': keys.map(keyText).join(' / ') }, ...shown)),
    place,
  );
  void attempt(place, 'Failed to load the item', async () => {
    const definition = await definitionOf(name, signal);
    const usual = definition.consistency === 'strict' ? showStrict : showExplained;
    const show = isOutOfReach(keys) ? showFromBatch : usual;
    await show(view, definition, keys, place);
  });
}

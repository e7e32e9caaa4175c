/**
 * One item: what clients get, which versions it has, who wrote them when, and which nodes hold
 * what.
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

/** What a plain GET comes to, in a few words. */
const OUTCOMES = /** @type {{ [outcome: string]: ['good' | 'warn' | 'bad' | 'idle', string] }} */ ({
  value: ['good', 'One value, no conflict'],
  folded: ['good', 'Folded into one value'],
  rendered: ['good', 'One state, no conflict'],
  deleted: ['idle', 'Deleted or ended'],
  absent: ['idle', 'There is no such item'],
  siblings: ['warn', 'A conflict that nobody folds'],
  unresolved: ['warn', 'The module leaves the conflict to the client'],
  failed: ['bad', 'The module failed'],
  missing: ['warn', 'This node does not have the module yet'],
  overloaded: ['warn', 'The node had no time to fold'],
  quarantined: ['bad', 'The module is in quarantine'],
  refused: ['bad', 'Too few copies answered'],
});

/**
 * What clients get, word for word, and what a write has to name to replace it.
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
 * One version.
 * @param {ExplainedSibling} sibling
 * @param {StoredSibling | undefined} stored
 * @param {{ isDataType: boolean, isShown: boolean, keep: (() => void) | null }} options `isShown`:
 *   its value stands above already
 */
function version(sibling, stored, { isDataType, isShown, keep }) {
  const { node, written_at: written, deleted, size_bytes: size, held_by: held } = sibling;
  const made = sibling.made_by_fold ? 'Folded at' : deleted ? 'Deleted through' : 'Written through';
  const title = h('h3', {}, `${made} ${node}`);
  const about = facts([
    ['Type', deleted ? null : plain(sibling.content_type)],
    ['Size', deleted ? null : bytes(size)],
    ['Ends', stored?.expires ? time(stored.expires) : null],
    ['Held by', held.join(', ')],
    ['Dot', h('code', {}, sibling.dot)],
  ]);
  let value = null;
  if (isShown) value = null;
  else if (isDataType)
    value = h('p', { class: 'muted' }, 'A state of the module, which only it can read.');
  else if (!deleted && stored?.value)
    value = valueOfBytes(bytesOf(stored.value), stored.content_type);
  else if (!deleted && stored) value = valueOfBytes(new Uint8Array(), stored.content_type);
  else if (!deleted)
    value = h('p', { class: 'muted' }, 'It was replaced while this page asked. Read again.');
  const button = keep && h('button', { onclick: keep }, 'Settle with this one…');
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
    nothing: state('idle', 'has nothing'),
    failed: state('bad', 'failed'),
    silent: state('idle', 'not waited for'),
  });
  const rows = replicas.map((one) => [
    one.node,
    one.primary ? 'owner' : 'stand-in',
    one.saw === 'state' ? counted(one.siblings?.length ?? 0, 'version') : saw[one.saw],
    one.state ? h('code', {}, one.state.slice(0, 12)) : '–',
  ]);
  const columns = [{ title: 'Node' }, { title: 'Part' }, { title: 'Answered' }, { title: 'State' }];
  const words =
    states.size > 1
      ? 'The copies differ. They become equal by themselves; a read helps.'
      : 'Equal states are equal copies.';
  return section('Copies', h('p', { class: 'muted' }, words), table('Copies', columns, rows));
}

/**
 * What clients get, digit for digit: an explanation has it in JSON of its own, with the members in
 * another order and numbers rounded.
 * @param {Explanation} explanation
 * @param {StoredSibling | undefined} only the version that is the answer, if it is just one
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
    await attempt(problems, 'The item was not read', async () => {
      const now = await read(name, keys, signal);
      // What the dialog does not show must be on the page, or a write would replace it unseen.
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
          'Send an operation…',
        )
      : h('button', { onclick: () => void change() }, isThere ? 'Change…' : 'Write…'),
    isThere &&
      h('button', { onclick: () => remove(name, keys, explanation.context ?? null) }, 'Delete…'),
    h(
      'button',
      { id: 'again', onclick: () => void attempt(place, 'The item was not read', again) },
      'Read again',
    ),
    h('a', { href: address(['cluster'], { table: name, key: keys[0] ?? null }) }, 'Where it lies'),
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
    'What clients get',
    h('div', { class: 'lead' }, state(mood, words)),
    hasValue && value,
    explanation.reason && h('p', {}, 'Reason: ', plain(explanation.reason)),
    h('p', { class: 'story' }, plain(explanation.story)),
    facts([
      [
        'Folded by',
        reconciler && typeof fuel === 'number'
          ? h('span', {}, reconciler.name, ' ', digest(reconciler.digest))
          : null,
      ],
      ['Cost', typeof fuel === 'number' ? `${number(fuel)} fuel, ${duration(took ?? 0)}` : null],
      ['Ends', siblings.length === 1 && ends ? time(ends) : null],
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
        versions.length === 1 ? 'Who wrote it' : `${versions.length} versions behind it`,
        versions.length > 1 &&
          h(
            'p',
            { class: 'muted' },
            'None of these writers had seen the others’ writes. A client that reads them all and writes settles it.',
          ),
        h('ol', { class: versions.length > 1 ? 'versions many' : 'versions' }, ...versions),
      ),
    copies(explanation),
    !all &&
      explanation.replicas.some(({ saw }) => saw === 'silent') &&
      h('p', {}, h('a', { href: `${location.hash.split('?')[0]}?all=1` }, 'Wait for every copy')),
  );
}

/**
 * An item that browsers cannot ask for by its path.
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
      'Browsers take this key for the way up in a path, so only its value can be had here. “kinfold get --explain” tells more.',
    ),
    section('What clients get', isThere ? value : (item.detail ?? valueOf(item))),
    h(
      'div',
      { class: 'buttons' },
      h('button', { onclick: change }, 'Change…'),
      isThere && h('button', { onclick: () => remove(name, keys, context, condition.tag) }, 'Delete…'),
    ),
  );
}

/** @param {View} view */
export function showItem(view) {
  const { main, path, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const keys = path.slice(3);
  const place = h('div', {}, h('p', { class: 'muted' }, 'Reading the item…'));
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
  void attempt(place, 'The item was not read', async () => {
    const definition = await definitionOf(name, signal);
    const usual = definition.consistency === 'strict' ? showStrict : showExplained;
    const show = isOutOfReach(keys) ? showFromBatch : usual;
    await show(view, definition, keys, place);
  });
}

/**
 * The item page: the value that reads return, the item's siblings and the state of each replica.
 */
import { fetchJson, hasDotSegment, apiPath, send, sendJson } from './api.js';
import { fetchConflicts, renderConflicts } from './conflicts.js';
import { announce, definitionList, h, replace, statusBadge, table } from './dom.js';
import { fetchTableDefinition, renderConflictBadge, renderItemPreview } from './items.js';
import { compact, isJson } from './json.js';
import {
  formatBytes,
  decodeBase64,
  pluralize,
  digest,
  formatDuration,
  renderKey,
  keyField,
  keyText,
  formatNumber,
  renderText,
  renderTime,
  decodeUtf8,
} from './text.js';
import { showStrictItem } from './strict.js';
import { routeUrl, runOrShowError, heading, section, tableUrl } from './ui.js';
import { renderEmbeddedValue, renderBytesValue, renderTextValue } from './value.js';
import { openOperationDialog, openDeleteDialog, fetchReconciler, openEditDialog } from './write.js';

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
async function readItem(name, keys, signal) {
  const response = await send(apiPath(name, keys), { signal, allowedStatuses: [300, 404] });
  const context = response.headers.get('Kinfold-Context');
  const siblingCount = Number(response.headers.get('Kinfold-Siblings') ?? 0);
  if (response.status !== 200) return { context, siblingCount };
  const type = response.headers.get('Content-Type') ?? '';
  const expires = response.headers.get('Kinfold-Expires') ?? '';
  const value = decodeUtf8(new Uint8Array(await response.arrayBuffer()));
  const conflictCount = Number(response.headers.get('Kinfold-Conflicts') ?? 0);
  return { value, type, expires, context, siblingCount, conflictCount };
}

/**
 * Renders the content of a Yjs document. Returns null if the table has no rooms, which render it.
 * @param {string} name
 * @param {string[]} keys
 * @param {AbortSignal} signal
 */
async function renderYjsDocument(name, keys, signal) {
  const path = `${apiPath(name)}/yjs/${keys.join('/')}?view=json`;
  const response = await send(path, { signal, allowedStatuses: [400, 404] });
  return response.ok ? renderTextValue(await response.text(), 'application/json') : null;
}

/**
 * Renders one sibling as a card.
 * @param {ExplainedSibling} sibling
 * @param {StoredSibling | undefined} stored
 * @param {string[]} unreadNodes the replicas whose state the read did not get
 * @param {{ error: string | undefined, hideValue: boolean, onKeep: (() => void) | null }} options
 *   `error` says why the siblings could not be read. `hideValue` is set if the page already shows
 *   this value
 */
function renderSibling(sibling, stored, unreadNodes, { error, hideValue, onKeep }) {
  const { node, written_at: written, deleted, size_bytes: size, held_by: holders } = sibling;
  const origin = sibling.made_by_fold ? 'Merged on' : deleted ? 'Deleted via' : 'Written via';
  const title = h('h3', {}, `${origin} ${node}`);
  const unread = unreadNodes.length > 0 ? ` (not read: ${unreadNodes.join(', ')})` : '';
  const details = definitionList([
    ['Content type', deleted ? null : renderText((stored ?? sibling).content_type)],
    [stored?.rendered ? 'Stored size' : 'Size', deleted ? null : formatBytes(size)],
    ['Expires', stored?.expires ? renderTime(stored.expires) : null],
    ['Stored on', holders.join(', ') + unread],
    ['Dot', h('code', {}, sibling.dot)],
  ]);
  let value = null;
  if (hideValue) value = null;
  else if (!deleted && error) value = h('p', { class: 'muted' }, renderText(error));
  else if (!deleted && stored?.value)
    value = renderBytesValue(decodeBase64(stored.value), stored.content_type);
  else if (!deleted && stored) value = renderBytesValue(new Uint8Array(), stored.content_type);
  else if (!deleted)
    value = h(
      'p',
      { class: 'muted' },
      'This sibling was overwritten while the page loaded. Refresh the item.',
    );
  const button = onKeep && h('button', { onclick: onKeep }, 'Resolve with this value…');
  return h(
    'li',
    { class: 'sibling' },
    title,
    renderTime(written, { precise: true }),
    value,
    details,
    button,
  );
}

/** @param {Explanation} explanation */
function renderReplicas({ replicas }) {
  const states = new Set(replicas.map((replica) => replica.state).filter(Boolean));
  const responseBadges = /** @type {{ [saw: string]: import('./dom.js').Child }} */ ({
    nothing: statusBadge('idle', 'no data'),
    failed: statusBadge('bad', 'failed'),
    silent: statusBadge('idle', 'not awaited'),
  });
  const rows = replicas.map((replica) => [
    replica.node,
    replica.primary ? 'primary' : 'fallback',
    replica.saw === 'state'
      ? pluralize(replica.siblings?.length ?? 0, 'sibling')
      : responseBadges[replica.saw],
    replica.state ? h('code', {}, replica.state.slice(0, 12)) : '–',
  ]);
  const columns = [
    { title: 'Node' },
    { title: 'Role' },
    { title: 'Response' },
    { title: 'State hash' },
  ];
  const message =
    states.size > 1
      ? 'The replicas differ. Read repair and anti-entropy will synchronize them.'
      : 'Replicas with the same state hash are in sync.';
  return section('Replicas', h('p', { class: 'muted' }, message), table('Replicas', columns, rows));
}

/**
 * Renders the exact value that clients read. Avoids the copy in the explain response where
 * possible, because it has reordered fields and rounded numbers.
 * @param {Explanation} explanation
 * @param {StoredSibling | undefined} onlySibling the item's only sibling, if reads return it unchanged
 * @param {Awaited<ReturnType<typeof readItem>> | null} moduleOutput the read, if a module produces
 *   the value
 */
function renderExactValue(explanation, onlySibling, moduleOutput) {
  if (onlySibling)
    return renderBytesValue(decodeBase64(onlySibling.value ?? ''), onlySibling.content_type);
  const { value, type } = moduleOutput ?? {};
  return value ? renderTextValue(value, type) : renderEmbeddedValue(explanation);
}

/**
 * @param {View} view
 * @param {Table} definition
 * @param {string[]} keys
 * @param {Element} container
 */
async function showEventualItem(view, definition, keys, container) {
  const { signal } = view;
  const { name } = definition;
  const path = apiPath(name, keys);
  const quorumParam = view.query.get('all') ? '&r=all' : '';
  const [explanation, stored, module] = await Promise.all([
    /** @type {Promise<Explanation>} */ (
      fetchJson(`${path}?explain=true${quorumParam}`, { signal })
    ),
    /** @type {Promise<{ siblings?: StoredSibling[], detail?: string }>} */ (
      fetchJson(`${path}?siblings=true`, { signal, allowedStatuses: [404, 500, 503] })
    ),
    fetchReconciler(definition, signal),
  ]);
  const isDataType = module.kind === 'data-type';
  const { siblings, outcome, reconciler, fuel, time_us: elapsedUs } = explanation;
  const exists = !['absent', 'deleted', 'refused'].includes(outcome);
  const edit = async () => {
    await runOrShowError(problems, 'Failed to load the item', async () => {
      const current = await readItem(name, keys, signal);
      // If the dialog cannot show the new value, use the context of the siblings on the page, so
      // that the write never overwrites data the user has not seen.
      const { context = null } = explanation;
      const displayed =
        typeof current.value === 'string' ? {} : { context, siblingCount: siblings.length };
      openEditDialog(name, keys, { ...current, ...displayed, expires: 'keep' });
    });
  };
  const resolveWith = (/** @type {StoredSibling} */ sibling) => () => {
    const value = decodeUtf8(decodeBase64(sibling.value ?? ''));
    if (value === null) return;
    const { context = null } = explanation;
    const { content_type: type, expires = '' } = sibling;
    openEditDialog(name, keys, { value, type, expires, context, siblingCount: siblings.length });
  };
  const problems = h('div');
  // Its operations are binary, so they cannot be typed.
  const isYjs = definition.reconciler === 'yjs';
  const buttons = h(
    'div',
    { class: 'buttons' },
    isDataType && !module.document
      ? !isYjs &&
          h(
            'button',
            { onclick: () => openOperationDialog(name, keys, definition.reconciler ?? '') },
            'Apply operation…',
          )
      : h('button', { onclick: () => void edit() }, exists ? 'Edit…' : 'Create…'),
    exists &&
      h(
        'button',
        { onclick: () => openDeleteDialog(name, keys, explanation.context ?? null) },
        'Delete…',
      ),
    h(
      'button',
      {
        id: 'again',
        onclick: () => void runOrShowError(container, 'Failed to load the item', refresh),
      },
      'Refresh',
    ),
    h(
      'a',
      { href: routeUrl(['cluster'], { table: name, key: keys[0] ?? null }) },
      'Locate on the ring',
    ),
  );
  const refresh = async () => {
    await showEventualItem(view, definition, keys, container);
    document.getElementById('again')?.focus();
  };
  const onlySibling =
    outcome === 'value' && siblings.length === 1 ? stored.siblings?.[0] : undefined;
  const hasValue = ['value', 'folded', 'rendered'].includes(outcome);
  const yjsDocument = isYjs && hasValue && (await renderYjsDocument(name, keys, signal));
  const usesModule = !yjsDocument && ['folded', 'rendered'].includes(outcome);
  const moduleOutput = usesModule ? await readItem(name, keys, signal) : null;
  const value = yjsDocument || renderExactValue(explanation, onlySibling, moduleOutput);
  // A user who may not see the table's module learns of the conflicts only from the read.
  const reportedCount = moduleOutput?.conflictCount ?? 0;
  const mayHaveConflicts = hasValue && (module.document || reportedCount > 0);
  const listed = mayHaveConflicts ? await fetchConflicts(name, keys, signal) : null;
  const conflictCount = listed?.conflicts.length || reportedCount;
  const [severity, message] =
    conflictCount > 0
      ? /** @type {const} */ (['warn', `The document has ${pluralize(conflictCount, 'conflict')}`])
      : (OUTCOMES[outcome] ?? ['idle', outcome]);
  announce(message);
  const expiresAt = stored.siblings?.find((sibling) => sibling.expires)?.expires;
  const resultSection = section(
    'Read result',
    h('div', { class: 'lead' }, statusBadge(severity, message)),
    hasValue && value,
    explanation.reason && h('p', {}, 'Reason: ', renderText(explanation.reason)),
    h('p', { class: 'story' }, renderText(explanation.story)),
    definitionList([
      [
        'Reconciler',
        reconciler && typeof fuel === 'number'
          ? h('span', {}, reconciler.name, ' ', digest(reconciler.digest))
          : null,
      ],
      [
        'Cost',
        typeof fuel === 'number'
          ? `${formatNumber(fuel)} fuel, ${formatDuration(elapsedUs ?? 0)}`
          : null,
      ],
      ['Expires', siblings.length === 1 && expiresAt ? renderTime(expiresAt) : null],
    ]),
  );
  const sorted = [...siblings].sort((left, right) => (left.written_at < right.written_at ? -1 : 1));
  const unreadNodes = explanation.replicas
    .filter(({ saw }) => saw === 'silent' || saw === 'failed')
    .map(({ node }) => node);
  const siblingCards = sorted.map((sibling) => {
    const storedSibling = stored.siblings?.find(({ dot }) => dot === sibling.dot);
    const isSelectable =
      siblings.length > 1 && !isDataType && !storedSibling?.rendered && storedSibling?.value;
    const isText = isSelectable && decodeUtf8(decodeBase64(storedSibling.value ?? '')) !== null;
    const hideValue = onlySibling !== undefined || outcome === 'rendered';
    return renderSibling(sibling, storedSibling, unreadNodes, {
      error: stored.detail,
      hideValue,
      onKeep: isText ? resolveWith(storedSibling) : null,
    });
  });
  replace(
    container,
    buttons,
    problems,
    resultSection,
    listed && renderConflicts(name, keys, listed, refresh),
    siblingCards.length > 0 &&
      section(
        siblingCards.length === 1 ? 'Last write' : `${siblingCards.length} siblings`,
        siblingCards.length > 1 &&
          h(
            'p',
            { class: 'muted' },
            'These values were written concurrently. ',
            outcome === 'folded'
              ? 'The reconciler merges them for each read.'
              : 'To resolve the conflict, read the item and write it back with its causal context.',
          ),
        h('ol', { class: siblingCards.length > 1 ? 'siblings many' : 'siblings' }, ...siblingCards),
      ),
    renderReplicas(explanation),
    !quorumParam &&
      explanation.replicas.some(({ saw }) => saw === 'silent') &&
      h(
        'p',
        {},
        h('a', { href: `${location.hash.split('?')[0]}?all=1` }, 'Read from all replicas'),
      ),
  );
}

/**
 * Shows an item whose key is `.` or `..`, which browsers can only read in a batch request.
 * @param {View} view
 * @param {Table} definition
 * @param {string[]} keys
 * @param {Element} container
 */
async function showFromBatch({ signal }, { name, consistency }, keys, container) {
  const request = {
    table: name,
    ...keyField('partition_key', keys[0] ?? ''),
    ...(keys[1] === undefined ? {} : keyField('sort_key', keys[1])),
  };
  const { answers } = await sendJson('POST', 'v1/batch', { requests: [{ get: request }] }, signal);
  /** @type {Item & { status: number, detail?: string }} */
  const item = answers[0];
  const exists = item.status === 200;
  const condition = consistency === 'strict' ? { tag: item.etag ?? null } : {};
  const { content_type: type, context = null, siblings: siblingCount = 0 } = item;
  const edit = () => {
    const text =
      typeof item.value === 'string' && !isJson(type) ? item.value : compact(item.value ?? null);
    const initial = exists ? { value: bytes ? null : text, type: type ?? '', expires: 'keep' } : {};
    openEditDialog(name, keys, { ...initial, context, siblingCount, ...condition });
  };
  const bytes = item.value_base64 === undefined ? null : decodeBase64(item.value_base64);
  const value = bytes
    ? renderBytesValue(bytes, type)
    : exists && renderEmbeddedValue({ value: item.value, content_type: type ?? null });
  replace(
    container,
    h(
      'p',
      { class: 'muted' },
      'Browsers cannot use this key in a URL, so only the value is shown. Use “kinfold get --explain” for details.',
    ),
    section(
      'Read result',
      renderConflictBadge(item),
      exists ? value : (item.detail ?? renderItemPreview(item)),
    ),
    h(
      'div',
      { class: 'buttons' },
      h('button', { onclick: edit }, 'Edit…'),
      exists &&
        h(
          'button',
          { onclick: () => openDeleteDialog(name, keys, context, condition.tag) },
          'Delete…',
        ),
    ),
  );
}

/** @param {View} view */
export function showItem(view) {
  const { main, path, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const keys = path.slice(3);
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const keyParts = keys.flatMap((part, index) => [
    index > 0 && h('span', { class: 'muted' }, ' / '),
    renderKey(part),
  ]);
  const breadcrumbs = h(
    'p',
    { class: 'crumbs' },
    h('a', { href: routeUrl(['tables']) }, 'Tables'),
    ' / ',
    h('a', { href: tableUrl(name) }, renderText(name)),
    ' /',
  );
  replace(
    main,
    breadcrumbs,
    heading(h('span', { 'aria-label': keys.map(keyText).join(' / ') }, ...keyParts)),
    container,
  );
  void runOrShowError(container, 'Failed to load the item', async () => {
    const definition = await fetchTableDefinition(name, signal);
    const defaultView = definition.consistency === 'strict' ? showStrictItem : showEventualItem;
    const show = hasDotSegment(keys) ? showFromBatch : defaultView;
    await show(view, definition, keys, container);
  });
}

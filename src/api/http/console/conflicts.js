/**
 * Lists the conflicts of a JSON document, and resolves one with the value that the user chooses.
 */
import { apiPath, send } from './api.js';
import { announce, h } from './dom.js';
import { Attempts, jsonBody, writeItem } from './item-api.js';
import { compact, parse } from './json.js';
import { formatNumber, pluralize, renderText } from './text.js';
import { confirmAction, runOrShowError, section } from './ui.js';
import { renderTextValue } from './value.js';

/** @typedef {import('./item-api.js').ItemRef} ItemRef */
/** @typedef {{ path: string, values: unknown[], removed?: number }} Conflict */

/**
 * An array's elements as JSON, and the marks of those that differ, by index. Another array lacks an
 * `unmatched` element, and has a `moved` one in another order.
 * @typedef {{
 *   texts: string[], marks: Map<number, 'unmatched' | 'moved'>, isOrderCompared: boolean,
 * }} MarkedArray
 */

/** The maximum number of elements in an array that is compared. */
const MAX_COMPARED_ELEMENTS = 50_000;
/** The maximum product of two lengths that are aligned, which takes quadratic time and memory. */
const MAX_ALIGNMENT_CELLS = 250_000;
/** The maximum number of elements that are listed for one array. */
const MAX_LISTED_ELEMENTS = 100;
/** An array of up to this length is listed in full. */
const SHORT_ARRAY_ELEMENTS = 10;
/** The maximum length of a listed element. */
const MAX_ELEMENT_CHARS = 400;
/** The number of elements that are listed before and after a marked one. */
const CONTEXT_ELEMENTS = 2;

/**
 * Returns the JSON Patch that chooses one of a conflict's values. Only a patch that names a field
 * resolves it, so confirming a removal first adds the field.
 * @param {Conflict} conflict
 * @param {number} index
 */
function patchFor({ path, values, removed }, index) {
  // Several removed elements can have had one index, so the added value says which is meant.
  const value = values[index === 0 && removed === 0 ? 1 : index];
  const write = { op: removed === 0 ? 'add' : 'replace', path, value };
  return compact(index === removed ? [write, { op: 'remove', path }] : [write]);
}

/** @param {Conflict} conflict */
const renderPath = ({ path }) => (path ? h('code', {}, renderText(path)) : 'The whole document');

/** @param {unknown} value */
const renderJson = (value) => renderTextValue(compact(value), 'application/json');

/**
 * Returns the index pairs of a longest common subsequence.
 * @param {number[]} left
 * @param {number[]} right
 */
function commonSubsequence(left, right) {
  const width = right.length + 1;
  const lengths = new Uint16Array((left.length + 1) * width);
  /** @type {(i: number, j: number) => number} */
  const lengthFrom = (i, j) => lengths[i * width + j] ?? 0;
  for (let i = left.length - 1; i >= 0; i -= 1) {
    for (let j = right.length - 1; j >= 0; j -= 1) {
      lengths[i * width + j] =
        left[i] === right[j]
          ? lengthFrom(i + 1, j + 1) + 1
          : Math.max(lengthFrom(i + 1, j), lengthFrom(i, j + 1));
    }
  }
  /** @type {[number, number][]} */
  const pairs = [];
  for (let i = 0, j = 0; i < left.length && j < right.length; ) {
    if (left[i] === right[j]) pairs.push([i++, j++]);
    else if (lengthFrom(i + 1, j) >= lengthFrom(i, j + 1)) i += 1;
    else j += 1;
  }
  return pairs;
}

/**
 * Adds the differences between two arrays to their marks. If the part between their common prefix
 * and suffix is too long to align, marks only the unmatched elements.
 * @param {MarkedArray} first
 * @param {MarkedArray} second
 */
function markDifferences(first, second) {
  // Numbers compare in constant time, however long the elements are.
  /** @type {Map<string, number>} */
  const ids = new Map();
  const idOf = (/** @type {string} */ text) => ids.get(text) ?? ids.set(text, ids.size).size - 1;
  const [firstIds, secondIds] = [first.texts.map(idOf), second.texts.map(idOf)];
  const shorter = Math.min(firstIds.length, secondIds.length);
  let prefix = 0;
  while (prefix < shorter && firstIds[prefix] === secondIds[prefix]) prefix += 1;
  let suffix = 0;
  while (prefix + suffix < shorter && firstIds.at(-1 - suffix) === secondIds.at(-1 - suffix))
    suffix += 1;
  const left = firstIds.slice(prefix, firstIds.length - suffix);
  const right = secondIds.slice(prefix, secondIds.length - suffix);

  const canAlign = left.length * right.length <= MAX_ALIGNMENT_CELLS;
  const aligned = canAlign ? commonSubsequence(left, right) : [];
  /** @type {[number, number][]} */
  const inPlace = left.flatMap((id, index) => (id === right[index] ? [[index, index]] : []));
  // On a tie, pair by index, so that a changed element among equal ones is marked at its own index.
  const pairs = aligned.length > inPlace.length ? aligned : inPlace;
  const [leftRest, rightRest] = [new Map(left.entries()), new Map(right.entries())];
  for (const [leftIndex, rightIndex] of pairs) {
    leftRest.delete(leftIndex);
    rightRest.delete(rightIndex);
  }

  /** @type {(array: MarkedArray, rest: Map<number, number>, other: Map<number, number>) => void} */
  const mark = (array, rest, other) => {
    /** @type {Map<number, number>} */
    const counts = new Map();
    for (const id of other.values()) counts.set(id, (counts.get(id) ?? 0) + 1);
    for (const [offset, id] of rest) {
      const index = prefix + offset;
      const count = counts.get(id) ?? 0;
      counts.set(id, count - 1);
      if (count <= 0) array.marks.set(index, 'unmatched');
      else if (!canAlign) array.isOrderCompared = false;
      else if (!array.marks.has(index)) array.marks.set(index, 'moved');
    }
  };
  mark(first, leftRest, rightRest);
  mark(second, rightRest, leftRest);
}

/**
 * Lists an array's marked elements with their neighbours, and offers the full value if that omits
 * anything.
 * @param {unknown} value
 * @param {MarkedArray} array
 * @param {string} unmatchedLabel
 */
function renderMarkedArray(value, { texts, marks, isOrderCompared }, unmatchedLabel) {
  const isNearMark = (/** @type {number} */ index) => {
    for (let near = index - CONTEXT_ELEMENTS; near <= index + CONTEXT_ELEMENTS; near += 1)
      if (marks.has(near)) return true;
    return false;
  };
  const isShort = texts.length <= SHORT_ARRAY_ELEMENTS;
  const indexes = [...texts.keys()]
    .filter((index) => isShort || isNearMark(index))
    .slice(0, MAX_LISTED_ELEMENTS);
  const renderGap = (/** @type {number} */ count) =>
    count > 0 && h('li', { class: 'muted' }, `… ${pluralize(count, 'element')} not shown`);
  const rows = indexes.flatMap((index, row) => {
    const text = texts[index] ?? '';
    const ellipsis = text.length > MAX_ELEMENT_CHARS ? '…' : '';
    const mark = marks.get(index);
    return [
      renderGap(index - (indexes[row - 1] ?? -1) - 1),
      h(
        'li',
        {},
        h('span', { class: 'muted' }, `[${index}] `),
        h('code', {}, renderText(text.slice(0, MAX_ELEMENT_CHARS) + ellipsis)),
        mark && h('mark', {}, mark === 'moved' ? 'moved' : unmatchedLabel),
      ),
    ];
  });
  const isComplete =
    indexes.length === texts.length && texts.every((text) => text.length <= MAX_ELEMENT_CHARS);
  return h(
    'div',
    {},
    h(
      'p',
      { class: 'muted' },
      `Array of ${pluralize(texts.length, 'element')}, ${formatNumber(marks.size)} marked.`,
      !isOrderCompared && ' It is too long to compare their order.',
    ),
    texts.length > 0 &&
      h(
        'ul',
        { class: 'value elements', tabindex: '0' },
        ...rows,
        renderGap(texts.length - (indexes.at(-1) ?? -1) - 1),
      ),
    !isComplete && h('details', {}, h('summary', {}, 'Full value'), renderJson(value)),
  );
}

/**
 * Renders a conflict's values. If several are arrays, compares the first array with each other one.
 * @param {Conflict} conflict
 */
function renderValues({ values, removed }) {
  const arrays = values.filter((value) => Array.isArray(value));
  const isTooLong = arrays.some((array) => array.length > MAX_COMPARED_ELEMENTS);
  /** @type {Map<unknown, MarkedArray>} */
  const marked = new Map();
  if (arrays.length > 1 && !isTooLong) {
    for (const array of arrays) {
      const texts = array.map((element) => compact(element));
      marked.set(array, { texts, marks: new Map(), isOrderCompared: true });
    }
  }
  const [first, ...others] = marked.values();
  if (first) for (const other of others) markDifferences(first, other);
  const unmatchedLabel = arrays.length > 2 ? 'not in all' : 'only here';
  return values.map((value, index) => {
    if (index === removed) return h('p', { class: 'muted' }, 'The value was removed.');
    const array = marked.get(value);
    if (array) return renderMarkedArray(value, array, unmatchedLabel);
    if (arrays.length < 2 || !Array.isArray(value)) return renderJson(value);
    const note = h('p', { class: 'muted' }, 'The arrays are too long to compare.');
    return h('div', {}, note, renderJson(value));
  });
}

/**
 * Describes the write that chooses one of a conflict's values.
 * @param {Conflict} conflict
 * @param {number} index
 */
function describeChoice(conflict, index) {
  const isRemoval = index === conflict.removed;
  const discarded = conflict.values.length > 2 ? 'The other choices are' : 'The other choice is';
  return [
    h('p', {}, renderPath(conflict), isRemoval ? ' will be removed.' : ' will be set to:'),
    !isRemoval && renderJson(conflict.values[index]),
    h('p', { class: 'muted' }, `${discarded} discarded. This cannot be undone.`),
  ];
}

/**
 * Reads a document's conflicts, and the causal context needed to resolve them.
 * @param {ItemRef} item
 * @param {AbortSignal} signal
 */
export async function fetchConflicts({ table, keys }, signal) {
  const path = `${apiPath(table.name, keys)}?view=conflicts`;
  const response = await send(path, { signal, allowedStatuses: [404] });
  /** @type {Conflict[]} */
  const conflicts = response.ok ? parse(await response.text()) : [];
  return { conflicts, context: response.headers.get('Kinfold-Context') ?? '' };
}

/**
 * Renders a document's conflicts. Returns null if it has none.
 * @param {ItemRef} item
 * @param {{ conflicts: Conflict[], context: string }} listed
 * @param {() => Promise<void>} refresh
 */
export function renderConflicts(item, { conflicts, context }, refresh) {
  if (conflicts.length === 0) return null;
  const problems = h('div');

  /**
   * @param {Conflict} conflict
   * @param {number} index
   * @param {Element} value
   */
  const renderChoice = (conflict, index, value) => {
    const attempts = new Attempts();
    const isRemoval = index === conflict.removed;
    const showResult = async () => {
      await refresh();
      announce('Conflict resolved.');
    };
    const onclick = () =>
      confirmAction({
        title: isRemoval ? 'Keep the removal?' : 'Keep this value?',
        content: describeChoice(conflict, index),
        submitLabel: isRemoval ? 'Remove' : 'Save',
        isDanger: isRemoval,
        errorTitle: 'Failed to resolve the conflict',
        action: async (signal) => {
          const patch = patchFor(conflict, index);
          await attempts.run(patch, (key) =>
            writeItem(item, { kind: 'operation', context, body: jsonBody(patch) }, key, signal),
          );
          // The write has succeeded, so a failed read is not an error of the dialog.
          void runOrShowError(problems, 'Failed to load the item', showResult);
        },
      });
    return h(
      'li',
      { class: 'sibling' },
      h('h4', {}, index === 0 ? 'Current' : 'Concurrent'),
      value,
      h('button', { onclick }, isRemoval ? 'Keep the removal…' : 'Keep this value…'),
    );
  };
  return section(
    pluralize(conflicts.length, 'conflict'),
    problems,
    ...conflicts.flatMap((conflict) => [
      h('h3', {}, renderPath(conflict)),
      h(
        'ol',
        { class: 'siblings many' },
        ...renderValues(conflict).map((value, index) => renderChoice(conflict, index, value)),
      ),
    ]),
  );
}

/**
 * Renders a counterexample to a merge law as two expression trees whose results should be equal.
 */
import { definitionList, h } from './dom.js';
import { compact } from './json.js';
import { renderText } from './text.js';

/** @typedef {import('./types.js').Counterexample} Counterexample */
/** @typedef {import('./types.js').Sample} Sample */

/**
 * One side of the equation. `values` maps subexpressions to their values, where known.
 * @typedef {{ words: string, expression: string, gave: string, values: Map<string, string> }} Tree
 *
 * @typedef {{
 *   law: string, statement: string, history: string[], left: Tree, right: Tree,
 *   hint: string | null, replay: string | null, siblings: { name: string, written: string }[],
 * }} LawViolation
 */

/** Longer values are truncated in the tree. The text form shows them in full. */
const MAX_VALUE_CHARS = 60;

/** @param {Sample | string} value */
function sampleText(value) {
  if (value === null) return 'deleted';
  if (typeof value === 'string') return value;
  if ('json' in value) return compact(value.json);
  if (value.text !== undefined) return `text ${JSON.stringify(value.text)}`;
  return value.hex === undefined ? 'deleted' : `bytes ${value.hex}`;
}

/**
 * Converts the counterexample in a `law_violated` error response.
 * @param {Counterexample} counterexample
 * @returns {LawViolation}
 */
export function violationFromProblem({
  law,
  statement,
  history,
  siblings,
  left,
  right,
  hint,
  replay,
}) {
  const values = new Map(siblings.map(({ name, value }) => [name, sampleText(value)]));
  /** @param {import('./types.js').Side} side */
  const tree = ({ words, expression, gave, within = [] }) => {
    const inner = within.map(
      (step) => /** @type {const} */ ([step.expression, sampleText(step.value)]),
    );
    return { words, expression, gave, values: new Map([...values, ...inner]) };
  };
  const writes = siblings.map(({ name, dot, written_at_us: timestamp }) => ({
    name,
    written: `written at ${timestamp}, dot ${dot}`,
  }));
  return {
    ...{ law, statement, history, hint, replay },
    ...{ siblings: writes, left: tree(left), right: tree(right) },
  };
}

/**
 * Returns the index of the bracket that matches the one at `open`, or -1 if there is none.
 * @param {string} text
 * @param {number} open
 */
function findClosingBracket(text, open) {
  let depth = 0;
  let isQuoted = false;
  for (let index = open; index < text.length; index += 1) {
    const character = text[index] ?? '';
    if (isQuoted) {
      if (character === '\\') index += 1;
      else if (character === '"') isQuoted = false;
    } else if (character === '"') isQuoted = true;
    else if ('([{'.includes(character)) depth += 1;
    else if (')]}'.includes(character)) {
      depth -= 1;
      if (depth === 0) return index;
    }
  }
  return -1;
}

/**
 * Parses the counterexample text in a dry run report. Returns null if the format is not recognized,
 * in which case the caller shows the text verbatim.
 * @param {string} text
 * @returns {LawViolation | null}
 */
export function parseViolation(text) {
  const [first = '', ...lines] = text.split('\n');
  const [, law, statement] = /^not ([\w -]+): (.*)$/u.exec(first) ?? [];
  if (!law || !statement) return null;
  const values = new Map();
  const siblings = [];
  const history = [];
  /** @type {Tree[]} */
  const sides = [];
  let hint = null;
  let replay = null;
  for (const line of lines) {
    const sibling = /^ {2}(\w+) = (.*?) +(written at \d+, dot [^ ,]+.*)$/u.exec(line);
    const inner = /^ {2}where (.*?\)) = (.*)$/u.exec(line);
    const side = /^ {2}(\S.*?) {3,}(\S.*)$/u.exec(line);
    // Counterexamples stored by releases up to 0.3 use the last two labels.
    const end = /^ {2}(likely cause|reproduce|looks like|see it again): (.*)$/u.exec(line);
    if (sibling) {
      const [, name = '', value, written = ''] = sibling;
      values.set(name, value);
      siblings.push({ name, written });
    } else if (inner) values.set(inner[1], inner[2]);
    else if (end) {
      if (end[1] === 'likely cause' || end[1] === 'looks like') hint = end[2] ?? null;
      else replay = end[2] ?? null;
    } else if (side) {
      const [, words = '', rest = ''] = side;
      const close = findClosingBracket(rest, rest.indexOf('('));
      const result = /^ *= (.*)$/u.exec(rest.slice(close + 1));
      if (close > 0 && result) {
        sides.push({ words, expression: rest.slice(0, close + 1), gave: result[1] ?? '', values });
      }
    } else if (/^ {2}replica \d/u.test(line)) history.push(line.trim());
  }
  const [left, right] = sides;
  if (!left || !right) return null;
  return { law, statement, history, siblings, left, right, hint, replay };
}

/**
 * Returns the top-level arguments of a call, or an empty array if the expression is not a call.
 * @param {string} expression
 */
function splitArguments(expression) {
  const open = expression.indexOf('(');
  if (open < 1 || findClosingBracket(expression, open) !== expression.length - 1) return [];
  const args = [];
  let from = open + 1;
  for (let index = from; index < expression.length; index += 1) {
    const character = expression[index] ?? '';
    if ('([{"'.includes(character)) {
      const end =
        character === '"'
          ? expression.indexOf('"', index + 1)
          : findClosingBracket(expression, index);
      if (end > 0) index = end;
    } else if (character === ',' || index === expression.length - 1) {
      args.push(expression.slice(from, index).trim());
      from = index + 1;
    }
  }
  return args;
}

/**
 * Renders `value`, highlighting the part that differs from `other`.
 * @param {string} value
 * @param {string} other
 */
function highlightDifference(value, other) {
  let start = 0;
  while (start < value.length && start < other.length && value[start] === other[start]) start += 1;
  let end = 0;
  const maxSuffixLength = Math.min(value.length, other.length) - start;
  while (end < maxSuffixLength && value.at(-1 - end) === other.at(-1 - end)) end += 1;
  const middle = value.slice(start, value.length - end);
  return h(
    'span',
    {},
    renderText(value.slice(0, start)),
    middle && h('mark', {}, renderText(middle)),
    renderText(value.slice(value.length - end)),
  );
}

/** @param {string | undefined} value */
function renderTruncated(value) {
  if (value === undefined) return null;
  const isTruncated = value.length > MAX_VALUE_CHARS;
  return h('code', {}, renderText(value.slice(0, MAX_VALUE_CHARS)), isTruncated && '…');
}

/**
 * Renders an expression and, recursively, its arguments.
 * @param {string} expression
 * @param {Map<string, string>} values
 * @param {Node | null} result the expression's rendered result, if already known
 * @returns {HTMLElement}
 */
function renderSubtree(expression, values, result) {
  const args = splitArguments(expression);
  const name = args.length > 0 ? expression.slice(0, expression.indexOf('(')) : expression;
  const value = result ?? renderTruncated(values.get(expression));
  const box = h(
    'div',
    { class: args.length > 0 ? 'node fold' : 'node' },
    h('span', { class: 'name' }, renderText(name)),
    value,
  );
  const children = args.map((part) => renderSubtree(part, values, null));
  return h('li', {}, box, children.length > 0 && h('ul', {}, ...children));
}

/**
 * @param {Tree} tree
 * @param {Tree} other
 */
function renderTree(tree, other) {
  const result = h('code', { class: 'result' }, highlightDifference(tree.gave, other.gave));
  return h(
    'figure',
    {},
    h('figcaption', {}, tree.words),
    h('ul', { class: 'tree' }, renderSubtree(tree.expression, tree.values, result)),
  );
}

/** @param {LawViolation} violation */
export function renderViolation({ law, statement, history, siblings, left, right, hint, replay }) {
  const writes = siblings.map(({ name, written }) => `${name} ${written}`).join('; ');
  return h(
    'div',
    { class: 'case' },
    h(
      'p',
      {},
      h('strong', {}, `Not ${law}: `),
      `${statement}. Both sides should return ${law === 'closed' ? 'a value' : 'the same result'}.`,
    ),
    history.length > 0 &&
      h('ol', { class: 'history' }, ...history.map((step) => h('li', {}, renderText(step)))),
    h(
      'div',
      { class: 'sides' },
      renderTree(left, right),
      h(
        'div',
        { class: 'other' },
        h('span', { class: 'unequal', 'aria-label': 'differs from' }, '≠'),
        renderTree(right, left),
      ),
    ),
    definitionList([
      ['Likely cause', hint],
      ['Siblings', writes],
      ['Reproduce with', replay && h('code', {}, replay)],
    ]),
  );
}

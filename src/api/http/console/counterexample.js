/**
 * A counterexample to a law, drawn as the two trees of folds that ought to agree.
 */
import { facts, h } from './dom.js';
import { compact } from './json.js';
import { plain } from './text.js';

/** @typedef {import('./types.js').Counterexample} Counterexample */
/** @typedef {import('./types.js').Sample} Sample */

/**
 * One of the two sides: `values` has what is known of the parts of its expression.
 * @typedef {{ words: string, expression: string, gave: string, values: Map<string, string> }} Tree
 *
 * @typedef {{
 *   law: string, statement: string, history: string[], left: Tree, right: Tree,
 *   hint: string | null, replay: string | null, siblings: { name: string, written: string }[],
 * }} Case
 */

/** How much of a value a tree shows, in characters: the text below has all of it. */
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
 * What `law_violated` says.
 * @param {Counterexample} said
 * @returns {Case}
 */
export function fromProblem({ law, statement, history, siblings, left, right, hint, replay }) {
  const values = new Map(siblings.map(({ name, value }) => [name, sampleText(value)]));
  /** @param {import('./types.js').Side} side */
  const tree = ({ words, expression, gave, within = [] }) => {
    const inner = within.map(
      (one) => /** @type {const} */ ([one.expression, sampleText(one.value)]),
    );
    return { words, expression, gave, values: new Map([...values, ...inner]) };
  };
  const writes = siblings.map(({ name, dot, written_at_us: at }) => ({
    name,
    written: `written at ${at}, dot ${dot}`,
  }));
  return {
    ...{ law, statement, history, hint, replay },
    ...{ siblings: writes, left: tree(left), right: tree(right) },
  };
}

/**
 * Where the bracket that opens here is closed.
 * @param {string} text
 * @param {number} open
 */
function closing(text, open) {
  let depth = 0;
  let isQuoted = false;
  for (let place = open; place < text.length; place += 1) {
    const letter = text[place] ?? '';
    if (isQuoted) {
      if (letter === '\\') place += 1;
      else if (letter === '"') isQuoted = false;
    } else if (letter === '"') isQuoted = true;
    else if ('([{'.includes(letter)) depth += 1;
    else if (')]}'.includes(letter)) {
      depth -= 1;
      if (depth === 0) return place;
    }
  }
  return -1;
}

/**
 * The same from the text that a dry run has of it. Returns null for a text of another form: it is
 * shown as it is, then.
 * @param {string} text
 * @returns {Case | null}
 */
export function fromText(text) {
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
    const end = /^ {2}(looks like|see it again): (.*)$/u.exec(line);
    if (sibling) {
      const [, name = '', value, written = ''] = sibling;
      values.set(name, value);
      siblings.push({ name, written });
    } else if (inner) values.set(inner[1], inner[2]);
    else if (end) {
      if (end[1] === 'looks like') hint = end[2] ?? null;
      else replay = end[2] ?? null;
    } else if (side) {
      const [, words = '', rest = ''] = side;
      const close = closing(rest, rest.indexOf('('));
      const gave = /^ *= (.*)$/u.exec(rest.slice(close + 1));
      if (close > 0 && gave) {
        sides.push({ words, expression: rest.slice(0, close + 1), gave: gave[1] ?? '', values });
      }
    } else if (/^ {2}replica \d/u.test(line)) history.push(line.trim());
  }
  const [left, right] = sides;
  if (!left || !right) return null;
  return { law, statement, history, siblings, left, right, hint, replay };
}

/**
 * The parts between the commas of an expression's brackets.
 * @param {string} expression
 */
function parts(expression) {
  const open = expression.indexOf('(');
  if (open < 1 || closing(expression, open) !== expression.length - 1) return [];
  const found = [];
  let from = open + 1;
  for (let place = from; place < expression.length; place += 1) {
    const letter = expression[place] ?? '';
    if ('([{"'.includes(letter)) {
      const end = letter === '"' ? expression.indexOf('"', place + 1) : closing(expression, place);
      if (end > 0) place = end;
    } else if (letter === ',' || place === expression.length - 1) {
      found.push(expression.slice(from, place).trim());
      from = place + 1;
    }
  }
  return found;
}

/**
 * A value, with the part that the other one does not have.
 * @param {string} value
 * @param {string} other
 */
function marked(value, other) {
  let start = 0;
  while (start < value.length && start < other.length && value[start] === other[start]) start += 1;
  let end = 0;
  const room = Math.min(value.length, other.length) - start;
  while (end < room && value.at(-1 - end) === other.at(-1 - end)) end += 1;
  const middle = value.slice(start, value.length - end);
  return h(
    'span',
    {},
    plain(value.slice(0, start)),
    middle && h('mark', {}, plain(middle)),
    plain(value.slice(value.length - end)),
  );
}

/** @param {string | undefined} value */
function short(value) {
  if (value === undefined) return null;
  const cut = value.length > MAX_VALUE_CHARS;
  return h('code', {}, plain(value.slice(0, MAX_VALUE_CHARS)), cut && '…');
}

/**
 * A part of a tree and all below it.
 * @param {string} expression
 * @param {Map<string, string>} values
 * @param {Node | null} result what it gave, if that is known already
 * @returns {HTMLElement}
 */
function branch(expression, values, result) {
  const below = parts(expression);
  const name = below.length > 0 ? expression.slice(0, expression.indexOf('(')) : expression;
  const value = result ?? short(values.get(expression));
  const box = h(
    'div',
    { class: below.length > 0 ? 'node fold' : 'node' },
    h('span', { class: 'name' }, plain(name)),
    value,
  );
  const children = below.map((part) => branch(part, values, null));
  return h('li', {}, box, children.length > 0 && h('ul', {}, ...children));
}

/**
 * @param {Tree} tree
 * @param {Tree} other
 */
function figure(tree, other) {
  const result = h('code', { class: 'result' }, marked(tree.gave, other.gave));
  return h(
    'figure',
    {},
    h('figcaption', {}, tree.words),
    h('ul', { class: 'tree' }, branch(tree.expression, tree.values, result)),
  );
}

/** @param {Case} found */
export function drawCase({ law, statement, history, siblings, left, right, hint, replay }) {
  const writes = siblings.map(({ name, written }) => `${name} ${written}`).join('; ');
  return h(
    'div',
    { class: 'case' },
    h(
      'p',
      {},
      h('strong', {}, `Not ${law}: `),
      `${statement}. Here both sides ought to give ${law === 'closed' ? 'a value' : 'the same'}.`,
    ),
    history.length > 0 &&
      h('ol', { class: 'history' }, ...history.map((step) => h('li', {}, plain(step)))),
    h(
      'div',
      { class: 'sides' },
      figure(left, right),
      h(
        'div',
        { class: 'other' },
        h('span', { class: 'unequal', 'aria-label': 'differs from' }, '≠'),
        figure(right, left),
      ),
    ),
    facts([
      ['Looks like', hint],
      ['Versions', writes],
      ['See it again', replay && h('code', {}, replay)],
    ]),
  );
}

/**
 * DOM helpers. Strings are always inserted as text and never parsed as HTML.
 */

/** @typedef {Node | string | number | null | undefined | false} Child */
/** @typedef {{ [name: string]: unknown }} Properties */

const SVG_NAMESPACE = 'http://www.w3.org/2000/svg';

/**
 * @param {Element} element
 * @param {Properties} properties attributes, and event listeners such as `onclick`
 * @param {Child[]} children
 */
function populate(element, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (value === false || value === null || value === undefined) continue;
    if (name.startsWith('on')) {
      element.addEventListener(name.slice(2), /** @type {EventListener} */ (value));
    } else {
      element.setAttribute(name, value === true ? '' : String(value));
    }
  }
  for (const child of children) {
    if (child !== null && child !== undefined && child !== false) element.append(asNode(child));
  }
}

/** @param {Node | string | number} child */
const asNode = (child) => (child instanceof Node ? child : String(child));

/**
 * Creates an HTML element.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Properties} [properties]
 * @param {Child[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function h(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  populate(element, properties, children);
  return element;
}

/**
 * Creates an SVG element.
 * @template {keyof SVGElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Properties} [properties]
 * @param {Child[]} children
 * @returns {SVGElementTagNameMap[Tag]}
 */
export function svg(tag, properties = {}, ...children) {
  const element = /** @type {SVGElementTagNameMap[Tag]} */ (
    document.createElementNS(SVG_NAMESPACE, tag)
  );
  populate(element, properties, children);
  return element;
}

/**
 * Replaces an element's children. If a descendant had the focus, focuses the new element with the
 * same `id`.
 * @param {Element} element
 * @param {Child[]} children
 */
export function replace(element, ...children) {
  const focused = document.activeElement;
  const id = focused && element.contains(focused) ? focused.id : '';
  const next = document.createDocumentFragment();
  for (const child of children) {
    if (child !== null && child !== undefined && child !== false) next.append(asNode(child));
  }
  element.replaceChildren(next);
  if (id) document.getElementById(id)?.focus({ preventScroll: true });
}

/**
 * Replaces an element's children only if they differ, so that polling does not reset the user's
 * reading position.
 * @param {Element} element
 * @param {Child[]} children
 */
export function replaceIfChanged(element, ...children) {
  const next = h('div', {}, ...children);
  const old = [...element.childNodes];
  const isSame =
    old.length === next.childNodes.length &&
    old.every((child, index) => child.isEqualNode(next.childNodes[index] ?? null));
  if (!isSame) replace(element, ...next.childNodes);
}

/**
 * @typedef {{ title: string, number?: boolean, wide?: boolean }} Column a `wide` column spans the
 *   full row on narrow screens
 */

/**
 * Creates a table that collapses into cards on narrow screens. The ARIA roles are explicit because
 * browsers drop the implicit ones when CSS changes the table layout.
 * @param {string} label the table's accessible name
 * @param {Column[]} columns
 * @param {Child[][]} rows the first cell of each row is its header
 * @param {Properties} [properties]
 */
export function table(label, columns, rows, properties = {}) {
  const head = columns.map((column) =>
    h('th', { role: 'columnheader', scope: 'col', class: column.number && 'number' }, column.title),
  );
  const body = rows.map((cells) => {
    const row = cells.map((cell, index) => {
      const column = columns[index] ?? { title: '' };
      const classes = [column.number && 'number', column.wide && 'wide'].filter(Boolean).join(' ');
      const shared = { class: classes || null, 'data-title': column.title };
      return index === 0
        ? h('th', { role: 'rowheader', scope: 'row', ...shared }, cell)
        : h('td', { role: 'cell', ...shared }, cell);
    });
    return h('tr', { role: 'row' }, ...row);
  });
  return h(
    'table',
    { role: 'table', 'aria-label': label, ...properties },
    h('thead', { role: 'rowgroup' }, h('tr', { role: 'row' }, ...head)),
    h('tbody', { role: 'rowgroup' }, ...body),
  );
}

/**
 * Creates a definition list.
 * @param {[string, Child][]} pairs pairs with an empty value are omitted
 */
export function definitionList(pairs) {
  const nonEmpty = pairs.filter(
    ([, value]) => value !== null && value !== undefined && value !== '',
  );
  return h(
    'dl',
    { class: 'facts' },
    ...nonEmpty.map(([term, value]) => h('div', {}, h('dt', {}, term), h('dd', {}, value))),
  );
}

/**
 * Creates a labelled form field with optional help text.
 * @param {string} label
 * @param {HTMLElement} input must have an `id`
 * @param {Child} [hint]
 */
export function field(label, input, hint) {
  const hintId = `${input.id}-hint`;
  if (hint) input.setAttribute('aria-describedby', hintId);
  return h(
    'div',
    { class: 'field' },
    h('label', { for: input.id }, label),
    input,
    hint && h('p', { class: 'hint', id: hintId }, hint),
  );
}

/**
 * Creates a status badge. Each severity has its own icon, so colour is never the only cue.
 * @param {'good' | 'warn' | 'bad' | 'idle'} severity
 * @param {string} label
 */
export function statusBadge(severity, label) {
  const icons = { good: '●', warn: '▲', bad: '✕', idle: '○' };
  return h(
    'span',
    { class: `state ${severity}` },
    h('span', { 'aria-hidden': 'true', class: 'sign' }, icons[severity]),
    label,
  );
}

/**
 * Announces a message to screen readers.
 * @param {string} text
 */
export function announce(text) {
  const region = document.getElementById('live');
  if (region && region.textContent !== text) region.textContent = text;
}

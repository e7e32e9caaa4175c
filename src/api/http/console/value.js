/**
 * Values, whatever they are: JSON, text or bytes, and never markup.
 */
import { h, replace } from './dom.js';
import { compact, indent, isJson } from './json.js';
import { bytes, bytesOf, hex, MAX_SHOWN_CHARS, plain, utf8 } from './text.js';

/** @typedef {import('./types.js').Item} Item */
/** @typedef {import('./types.js').Version} Version */

/** How much of a value a list shows, in characters: a line or two. */
const PREVIEW_CHARS = 160;
/** How many bytes of what is no text are shown. */
const MAX_SHOWN_BYTES = 1024;

/**
 * A text in a box of its own; what is long, cut, with a way to the rest.
 * @param {string} text
 */
function block(text) {
  const box = h('pre', { tabindex: '0', class: 'value' });
  if (text.length <= MAX_SHOWN_CHARS) {
    box.append(
      text === '' ? h('span', { class: 'muted' }, 'no bytes') : plain(text, { lines: true }),
    );
    return box;
  }
  const place = h('div', {}, box);
  box.append(plain(text.slice(0, MAX_SHOWN_CHARS), { lines: true }), '…');
  const more = h('button', {}, `Show all of it (${bytes(new Blob([text]).size)})`);
  more.addEventListener('click', () => {
    replace(box, plain(text, { lines: true }));
    more.remove();
    box.focus();
  });
  place.append(more);
  return place;
}

/**
 * A value from its bytes.
 * @param {Uint8Array} value
 * @param {string | null | undefined} type
 */
export function valueOfBytes(value, type) {
  const text = utf8(value);
  if (text === null) {
    const cut = value.length > MAX_SHOWN_BYTES ? ' …' : '';
    return h(
      'div',
      {},
      h('p', { class: 'muted' }, `${bytes(value.length)} that are no text:`),
      h('pre', { tabindex: '0', class: 'value' }, hex(value.subarray(0, MAX_SHOWN_BYTES)) + cut),
    );
  }
  return valueOfText(text, type);
}

/**
 * @param {string} text
 * @param {string | null | undefined} type
 */
export function valueOfText(text, type) {
  return block(isJson(type) ? indented(text) : text);
}

/** @param {string} text */
function indented(text) {
  try {
    JSON.parse(text);
    return indent(text);
  } catch {
    return text;
  }
}

/**
 * A value from JSON in which it is JSON, or base64.
 * @param {{ value?: unknown, value_base64?: boolean, content_type?: string | null }} got
 */
export function valueInJson({ value, value_base64: isBase64, content_type: type }) {
  if (isBase64 && typeof value === 'string') return valueOfBytes(bytesOf(value), type);
  if (typeof value === 'string' && !isJson(type)) return block(value);
  return block(indent(compact(value)));
}

/**
 * The beginning of a value, for a list.
 * @param {Item | Version} item
 */
export function preview(item) {
  const { value, value_base64: encoded, content_type: type } = item;
  if (encoded !== undefined) {
    const length = Math.floor((encoded.replace(/=+$/, '').length * 3) / 4);
    return h('span', { class: 'muted' }, `${bytes(length)} of ${type ?? 'bytes'}`);
  }
  if (value === undefined) return h('span', { class: 'muted' }, '–');
  const text = typeof value === 'string' && !isJson(type) ? value : compact(value, PREVIEW_CHARS);
  const cut = text.length > PREVIEW_CHARS ? '…' : '';
  return h('code', { class: 'preview' }, plain(text.slice(0, PREVIEW_CHARS)), cut);
}

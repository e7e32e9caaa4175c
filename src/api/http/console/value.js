/**
 * Renders item values as JSON, text or hex. Values are never interpreted as HTML.
 */
import { h, replace } from './dom.js';
import { compact, indent, isJson } from './json.js';
import { formatBytes, hex, keyText, MAX_SHOWN_CHARS, renderText, decodeUtf8 } from './text.js';

/** @typedef {import('./types.js').Item} Item */
/** @typedef {import('./types.js').Version} Version */

/** The maximum length of a value preview in a list. */
const PREVIEW_CHARS = 160;
/** The maximum number of bytes in the hex dump of a binary value. */
const MAX_SHOWN_BYTES = 1024;

/**
 * Renders preformatted text. Long text is truncated, with a button to expand it.
 * @param {string} text
 */
function textBlock(text) {
  const box = h('pre', { tabindex: '0', class: 'value' });
  if (text.length <= MAX_SHOWN_CHARS) {
    box.append(
      text === '' ? h('span', { class: 'muted' }, 'empty') : renderText(text, { lines: true }),
    );
    return box;
  }
  const container = h('div', {}, box);
  box.append(renderText(text.slice(0, MAX_SHOWN_CHARS), { lines: true }), '…');
  // In a form, a button without a type would submit it.
  const label = `Show all (${formatBytes(new Blob([text]).size)})`;
  const expandButton = h('button', { type: 'button' }, label);
  expandButton.addEventListener('click', () => {
    replace(box, renderText(text, { lines: true }));
    expandButton.remove();
    box.focus();
  });
  container.append(expandButton);
  return container;
}

/**
 * Renders bytes as text if they are valid UTF-8, and as hex otherwise.
 * @param {Uint8Array} value
 * @param {string | null | undefined} type
 */
export function renderBytesValue(value, type) {
  const text = decodeUtf8(value);
  if (text === null) {
    const ellipsis = value.length > MAX_SHOWN_BYTES ? ' …' : '';
    return h(
      'div',
      {},
      h('p', { class: 'muted' }, `Binary data (${formatBytes(value.length)}):`),
      h(
        'pre',
        { tabindex: '0', class: 'value' },
        hex(value.subarray(0, MAX_SHOWN_BYTES)) + ellipsis,
      ),
    );
  }
  return renderTextValue(text, type);
}

/**
 * Renders a button that saves a value as a file.
 * @param {Uint8Array<ArrayBuffer>} bytes
 * @param {string[]} keys the item's keys, which name the file
 */
export function downloadButton(bytes, keys) {
  const onclick = () => {
    // With its own type, stored HTML could be opened as a page of the console's origin.
    const href = URL.createObjectURL(new Blob([bytes], { type: 'application/octet-stream' }));
    h('a', { href, download: keys.map(keyText).join('_') }).click();
    URL.revokeObjectURL(href);
  };
  return h('button', { onclick }, 'Download');
}

/**
 * @param {string} text
 * @param {string | null | undefined} type
 */
export function renderTextValue(text, type) {
  return textBlock(isJson(type) ? indentIfValid(text) : text);
}

/** @param {string} text */
function indentIfValid(text) {
  try {
    JSON.parse(text);
    return indent(text);
  } catch {
    return text;
  }
}

/**
 * Renders a value that an API response embeds as JSON or base64.
 * @param {{ value?: unknown, value_base64?: boolean, content_type?: string | null }} result
 */
export function renderEmbeddedValue({ value, value_base64: isBase64, content_type: type }) {
  if (isBase64 && typeof value === 'string') return renderBytesValue(Uint8Array.fromBase64(value), type);
  if (typeof value === 'string' && !isJson(type)) return textBlock(value);
  return textBlock(indent(compact(value)));
}

/**
 * Renders a short preview of a value for a list.
 * @param {Item | Version} item
 */
export function preview(item) {
  const { value, value_base64: encoded, content_type: type } = item;
  if (encoded !== undefined) {
    const length = Math.floor((encoded.replace(/=+$/, '').length * 3) / 4);
    return h('span', { class: 'muted' }, `${formatBytes(length)} of ${type ?? 'bytes'}`);
  }
  if (value === undefined) return h('span', { class: 'muted' }, '–');
  const text = typeof value === 'string' && !isJson(type) ? value : compact(value, PREVIEW_CHARS);
  const ellipsis = text.length > PREVIEW_CHARS ? '…' : '';
  return h('code', { class: 'preview' }, renderText(text.slice(0, PREVIEW_CHARS) + ellipsis));
}

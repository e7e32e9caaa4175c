/**
 * The form for an item's value, content type and expiry.
 *
 * Guarantees: whatever the user leaves alone is returned exactly as it was read.
 */
import { field, h } from './dom.js';
import { isJson } from './json.js';
import { decodeUtf8, formatBytes } from './text.js';
import { InputError } from './ui.js';

/** @typedef {import('./item-api.js').Value} Value */

const LINE_BREAK = /\r\n?|\n/gu;

/**
 * Throws an `InputError` unless the text is JSON.
 * @param {string} text
 */
export function checkJson(text) {
  try {
    JSON.parse(text.replace(/^\ufeff/u, ''));
  } catch (error) {
    throw new InputError(`Invalid JSON: ${error instanceof Error ? error.message : error}`);
  }
}

/** @param {string} text */
const countLineFeeds = (text) => text.split('\n').length - 1;

/**
 * Fills a text area, and returns a function that reads it with the original line endings.
 *
 * A text area turns every line ending into a line feed. Each input replaces one range, so the line
 * breaks outside it keep their endings, and new ones get that of the line that they are in.
 * @param {HTMLTextAreaElement} area
 * @param {string} original
 * @returns {() => string}
 */
function editText(area, original) {
  area.value = original;
  const unedited = area.value;
  let previous = unedited;
  let endings = [...(original.match(LINE_BREAK) ?? [])];
  area.addEventListener('input', () => {
    const text = area.value;
    const shorter = Math.min(text.length, previous.length);
    // The caret is after the new range, which says which of several equal characters was changed.
    const maxSuffix = Math.min(shorter, text.length - area.selectionEnd);
    let suffix = 0;
    while (suffix < maxSuffix && text.at(-1 - suffix) === previous.at(-1 - suffix)) suffix += 1;
    let prefix = 0;
    while (prefix + suffix < shorter && text[prefix] === previous[prefix]) prefix += 1;
    while (prefix + suffix < shorter && text.at(-1 - suffix) === previous.at(-1 - suffix))
      suffix += 1;

    const first = countLineFeeds(text.slice(0, prefix));
    const removed = countLineFeeds(previous.slice(prefix, previous.length - suffix));
    const inserted = countLineFeeds(text.slice(prefix, text.length - suffix));
    if (removed !== inserted) {
      const added = Array(inserted).fill(endings[first] ?? endings.at(-1) ?? '\n');
      endings = endings.slice(0, first).concat(added, endings.slice(first + removed));
    }
    previous = text;
  });
  return () => {
    if (area.value === unedited) return original;
    let index = 0;
    return area.value.replaceAll('\n', () => endings[index++] ?? '\n');
  };
}

/**
 * Encodes typed text as UTF-8. Throws an `InputError` if readers of the content type would get
 * another text, or invalid JSON.
 * @param {string} text
 * @param {string} type
 */
function encodeText(text, type) {
  const bytes = new TextEncoder().encode(text);
  const [, charset = 'utf-8'] = /;\s*charset="?([^";\s]+)/iu.exec(type) ?? [];
  let decoded = null;
  try {
    decoded = new TextDecoder(charset, { ignoreBOM: true }).decode(bytes);
  } catch {
    // The browser does not know the charset.
  }
  if (decoded !== text) {
    throw new InputError(
      `The text would be saved as UTF-8, and would read differently as ${charset}. ` +
        'Set charset=utf-8 in the content type, or choose a file.',
    );
  }
  if (isJson(type)) checkJson(text);
  return bytes;
}

/**
 * Creates the form's fields, and a function that reads them.
 * @param {import('./types.js').Capabilities} table
 * @param {boolean} exists
 * @param {Value | null} current the value to edit. Without one, the user must supply it
 * @returns {{ elements: Element[], read: () => Promise<{ body: Value, expires: string }> }}
 */
export function valueForm({ max_value_bytes: maxBytes, document: isDocument }, exists, current) {
  const currentText = current && decodeUtf8(current.bytes);
  const isBinary = current !== null && currentText === null;
  const initialType = current?.type ?? 'application/json';
  const area = h('textarea', { id: 'w-value', rows: '10', spellcheck: 'false' });
  const readText = editText(area, currentText ?? '');
  const fileInput = h('input', { id: 'w-file', type: 'file' });
  const plain = { autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' };
  // A document does not store a content type.
  const typeInput = h('input', { id: 'w-type', value: initialType, readonly: isDocument, ...plain });
  const expiryInput = h('input', { id: 'w-expires', value: exists ? 'keep' : '', ...plain });

  let proposedType = initialType;
  fileInput.addEventListener('change', () => {
    const file = fileInput.files?.[0];
    area.disabled = file !== undefined;
    if (current || isDocument || typeInput.value !== proposedType) return;
    proposedType = file ? file.type || 'application/octet-stream' : initialType;
    typeInput.value = proposedType;
  });

  /** @param {string} type */
  const readBytes = async (type) => {
    const file = fileInput.files?.[0];
    if (file && file.size > maxBytes) {
      const limit = `the table’s limit is ${formatBytes(maxBytes)}`;
      throw new InputError(`${file.name} is ${formatBytes(file.size)}, but ${limit}.`);
    }
    if (file) return file.bytes();
    const text = readText();
    if (current && text === (currentText ?? '')) return current.bytes;
    return encodeText(text, type);
  };
  const read = async () => {
    const type = typeInput.value.trim();
    if (!/^[ -~]+$/u.test(type))
      throw new InputError('Enter a content type in ASCII, such as text/plain.');
    const expires = expiryInput.value.trim();
    if (exists && !expires) throw new InputError('Enter a TTL, an expiry time, never or keep.');
    return { body: { bytes: await readBytes(type), type }, expires };
  };
  const binaryHint = 'The current value is binary. It stays unless you enter text or choose a file.';
  const otherwise = exists ? 'or keep.' : 'or nothing for the table’s default.';
  const expiryHint = `For example 30d, 2027-01-31T12:00:00Z, never, ${otherwise}`;
  const elements = [
    field('Value', area, isBinary && binaryHint),
    field(current ? 'Replace from a file' : 'Load from a file', fileInput),
    field('Content type', typeInput),
    field('TTL or expiry time', expiryInput, expiryHint),
  ];
  return { elements, read };
}

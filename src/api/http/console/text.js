/**
 * Formatting and encoding of keys, values, numbers and timestamps.
 */
import { h } from './dom.js';

/** @typedef {import('./types.js').Item} Item */

/** Longer values are truncated at first, because browsers are slow to lay them out. */
export const MAX_SHOWN_CHARS = 20_000;

/**
 * Matches invisible characters and bidirectional controls. A zero-width joiner after an emoji is
 * part of an emoji sequence and does not match.
 */
const INVISIBLE_CHARS =
  /[\u0000-\u001f\u007f-\u00a0\u00ad\u061c\u180e\u200b\u200c\u200e\u200f\u2028-\u202f\u2060-\u206f\ufeff\ufff9-\ufffb]|(?<!\p{Extended_Pictographic}\ufe0f?)\u200d|[\ue000-\uf8ff]|^ | $/gu;
const WHITESPACE = new Set(['\n', '\t', ' ']);

/** @param {string} character */
function escape(character) {
  const code = character.codePointAt(0) ?? 0;
  return code < 0x100 ? `\\x${code.toString(16).padStart(2, '0')}` : `\\u{${code.toString(16)}}`;
}

/**
 * Renders text, showing invisible characters as escape sequences.
 * @param {string} text
 * @param {{ lines?: boolean }} [options] `lines` leaves newlines, tabs and spaces unescaped
 */
export function renderText(text, { lines = false } = {}) {
  const element = h('bdi', {});
  let from = 0;
  for (const match of text.matchAll(INVISIBLE_CHARS)) {
    const character = match[0];
    if (lines && WHITESPACE.has(character)) continue;
    element.append(
      text.slice(from, match.index),
      h('span', { class: 'escaped', title: 'invisible character' }, escape(character)),
    );
    from = match.index + character.length;
  }
  element.append(text.slice(from));
  return element;
}

/**
 * Decodes UTF-8. Returns null if the bytes are invalid.
 * @param {Uint8Array} bytes
 */
export function decodeUtf8(bytes) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

/** @param {Uint8Array} bytes */
export function hex(bytes) {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join(' ');
}

/**
 * Percent-encodes a key as a path segment. The console passes keys around in this form because they
 * can contain arbitrary bytes.
 * @param {string | Uint8Array} key
 */
export function encodeKey(key) {
  const text = typeof key === 'string' ? key : decodeUtf8(key);
  if (text !== null) return encodeURIComponent(text).replace(/^\.{1,2}$/, dotsAsHex);
  return Array.from(
    /** @type {Uint8Array} */ (key),
    (byte) => `%${byte.toString(16).toUpperCase().padStart(2, '0')}`,
  ).join('');
}

/** @param {string} dots */
const dotsAsHex = (dots) => '%2E'.repeat(dots.length);

/**
 * Percent-decodes a key.
 * @param {string} segment
 */
export function decodeKey(segment) {
  const bytes = [];
  for (const part of segment.match(/%[0-9a-f]{2}|[^%]+|%/giu) ?? []) {
    if (part.length === 3 && part.startsWith('%')) bytes.push(parseInt(part.slice(1), 16));
    else bytes.push(...new TextEncoder().encode(part));
  }
  return Uint8Array.from(bytes);
}

/**
 * Returns the JSON field for a key, using the `_base64` variant if the key is not UTF-8.
 * @param {string} name `partition_key` or `sort_key`
 * @param {string} segment
 */
export function keyField(name, segment) {
  const bytes = decodeKey(segment);
  const text = decodeUtf8(bytes);
  if (text !== null) return { [name]: text };
  return { [`${name}_base64`]: bytes.toBase64() };
}

/**
 * Returns an item's partition key and, if it has one, its sort key.
 * @param {Item} item
 * @returns {string[]} percent-encoded path segments
 */
export function itemKeys(item) {
  const keys = [];
  const { partition_key: partition, partition_key_base64: partitionBytes } = item;
  const { sort_key: sort, sort_key_base64: sortBytes } = item;
  keys.push(encodeKey(partition ?? Uint8Array.fromBase64(partitionBytes ?? '')));
  if (sort !== undefined || sortBytes !== undefined) {
    keys.push(encodeKey(sort ?? Uint8Array.fromBase64(sortBytes ?? '')));
  }
  return keys;
}

/**
 * Renders a percent-encoded key as text, or as hex if it is not UTF-8.
 * @param {string} segment
 */
export function renderKey(segment) {
  const bytes = decodeKey(segment);
  const text = decodeUtf8(bytes);
  if (text === '') return h('span', { class: 'escaped' }, 'empty');
  if (text !== null) return renderText(text);
  return h('span', { class: 'escaped', title: 'binary key' }, hex(bytes));
}

/**
 * Renders an item's partition key and, if it has one, its sort key.
 * @param {string[]} keys percent-encoded
 */
export function renderKeys(keys) {
  return keys.flatMap((key, index) => [
    index > 0 && h('span', { class: 'muted' }, ' / '),
    renderKey(key),
  ]);
}

/**
 * Formats a percent-encoded key as a string for a title or label.
 * @param {string} segment
 */
export function keyText(segment) {
  return renderKey(segment).textContent ?? '';
}

/**
 * Returns a percent-encoded key as the initial value of an input. It is empty if the key is absent
 * or is not UTF-8.
 * @param {string | null} segment
 */
export function keyInputValue(segment) {
  return decodeUtf8(decodeKey(segment ?? '')) ?? '';
}

/**
 * Renders a description from the API, in which backticks enclose code.
 * @param {string} description
 */
export function renderDescription(description) {
  const parts = description.split(/`([^`]+)`/u);
  return h('span', {}, ...parts.map((part, index) => (index % 2 ? h('code', {}, part) : part)));
}

/** @param {number} count */
export const formatNumber = (count) => count.toLocaleString('en-US');

/**
 * @param {number} count
 * @param {string} singular
 * @param {string} [plural]
 */
export function pluralize(count, singular, plural = `${singular}s`) {
  return `${formatNumber(count)} ${count === 1 ? singular : plural}`;
}

/** @param {number} count */
export function formatBytes(count) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  let unit = 0;
  let size = count;
  while (size >= 1024 && unit < units.length - 1) {
    size /= 1024;
    unit += 1;
  }
  const digits = unit > 0 && size < 10 ? 1 : 0;
  return `${size.toFixed(digits)} ${units[unit]}`;
}

/** @param {number} micros */
export function formatDuration(micros) {
  const size = Math.abs(micros);
  const sign = micros < 0 ? '−' : '';
  if (size < 1000) return `${sign}${size.toFixed(0)} µs`;
  if (size < 1_000_000) return `${sign}${(size / 1000).toFixed(1)} ms`;
  return `${sign}${(size / 1_000_000).toFixed(1)} s`;
}

/** @param {number} ms */
export function formatInterval(ms) {
  const seconds = Math.round(Math.abs(ms) / 1000);
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

/**
 * Renders a timestamp in the local time zone, with the original in a tooltip.
 * @param {string | null | undefined} timestamp RFC 3339
 * @param {{ precise?: boolean, distance?: boolean }} [options]
 */
export function renderTime(timestamp, { precise = false, distance: showRelative = true } = {}) {
  const date = timestamp ? new Date(timestamp) : null;
  if (!timestamp || !date || Number.isNaN(date.getTime())) return h('span', {}, '–');
  /** @param {number} part */
  const pad = (part) => String(part).padStart(2, '0');
  const day = `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
  const clock = [date.getHours(), date.getMinutes(), date.getSeconds()].map(pad).join(':');
  const fraction = precise ? `.${String(date.getMilliseconds()).padStart(3, '0')}` : '';
  const ms = date.getTime() - Date.now();
  const relative = ms > 0 ? `in ${formatInterval(ms)}` : `${formatInterval(ms)} ago`;
  return h(
    'time',
    { datetime: timestamp, title: timestamp },
    `${day} ${clock}${fraction}`,
    showRelative && h('span', { class: 'muted' }, ` ${relative}`),
  );
}

/** @param {string} digest */
export function digest(digest) {
  return h('code', { title: digest }, digest.replace('sha256:', '').slice(0, 12));
}

/**
 * JSON as it was written: `JSON.parse` rounds long numbers, and a page that shows a rounded
 * number, or writes it back, lies.
 */

/** How many digits every double keeps. */
const SURE_DIGITS = 15;

/** A number that a double does not hold. */
class Digits {
  /** @param {string} source */
  constructor(source) {
    this.source = source;
  }
}

/**
 * Reads JSON. Numbers keep their digits in browsers that tell them.
 * @param {string} text
 * @returns {any}
 */
export function parse(text) {
  /**
   * @param {string} _name
   * @param {unknown} value
   * @param {{ source?: string }} [context]
   */
  const keepDigits = (_name, value, context) => {
    const source = context?.source;
    if (typeof value !== 'number' || source === undefined || String(value) === source) return value;
    const digits = source.replace(/[eE].*$/u, '').replace(/^-?[0.]*|\./gu, '');
    const isHeld = Number.isFinite(value) && digits.length <= SURE_DIGITS;
    return isHeld ? value : new Digits(source);
  };
  return JSON.parse(text, /** @type {(name: string, value: any) => any} */ (keepDigits));
}

/**
 * JSON on one line. Stops soon after `limit` characters, since nobody reads more in a list.
 * @param {unknown} value
 * @param {number} [limit]
 * @returns {string}
 */
export function compact(value, limit = Infinity) {
  if (value instanceof Digits) return value.source;
  if (typeof value === 'string' && value.length > limit) {
    return `${JSON.stringify(value.slice(0, limit)).slice(0, -1)}…`;
  }
  if (value === null || typeof value !== 'object') return JSON.stringify(value) ?? 'null';
  const isList = Array.isArray(value);
  let text = isList ? '[' : '{';
  let isFirst = true;
  for (const [name, member] of Object.entries(value)) {
    if (!isFirst) text += ',';
    isFirst = false;
    if (text.length > limit) return `${text}…`;
    if (!isList) text += `${JSON.stringify(name)}:`;
    text += compact(member, limit - text.length);
  }
  return text + (isList ? ']' : '}');
}

/**
 * The same JSON, with a line for each member. Works on the text, and so changes nothing in it but
 * the space between its parts.
 * @param {string} text valid JSON
 */
export function indent(text) {
  const parts = text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^\s"[\]{},:]+/gu) ?? [];
  let depth = 0;
  let shown = '';
  const line = () => `\n${'  '.repeat(depth)}`;
  parts.forEach((part, place) => {
    const before = parts[place - 1];
    const isOpened = before === '{' || before === '[';
    if (part === '}' || part === ']') {
      depth -= 1;
      shown += isOpened ? part : line() + part;
    } else {
      if (isOpened) shown += line();
      if (part === '{' || part === '[') depth += 1;
      shown += part;
      if (part === ',') shown += line();
      if (part === ':') shown += ' ';
    }
  });
  return shown;
}

/**
 * Whether a content type says that its bytes are JSON.
 * @param {string | null | undefined} type
 */
export function isJson(type) {
  const bare = (type ?? '').split(';')[0]?.trim().toLowerCase() ?? '';
  return bare === 'application/json' || bare.endsWith('+json');
}

/**
 * Lossless JSON handling. `JSON.parse` rounds long numbers and drops trailing zeros, which would
 * make the console display and write back other values.
 */

/** A number that JavaScript would spell differently, such as `19.90`, or would round. */
class RawNumber extends Number {
  /** @param {string} source */
  constructor(source) {
    super(source);
    this.source = source;
  }
}

/**
 * Parses JSON, and preserves the spelling of each number.
 * @param {string} text
 * @returns {any}
 */
export function parse(text) {
  /** @type {(name: string, value: unknown, context?: { source?: string }) => unknown} */
  const keepDigits = (_name, value, { source = '' } = {}) =>
    typeof value === 'number' && String(value) !== source ? new RawNumber(source) : value;
  return JSON.parse(text, keepDigits);
}

/**
 * Serializes a value as single-line JSON, truncating it shortly after `limit` characters.
 * @param {unknown} value
 * @param {number} [limit]
 * @returns {string}
 */
export function compact(value, limit = Infinity) {
  if (value instanceof RawNumber) return value.source;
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
 * Pretty-prints JSON text without parsing its values, so that only whitespace changes.
 * @param {string} text valid JSON
 */
export function indent(text) {
  const tokens = text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^\s"[\]{},:]+/gu) ?? [];
  let depth = 0;
  let output = '';
  const newline = () => `\n${'  '.repeat(depth)}`;
  tokens.forEach((token, index) => {
    const previous = tokens[index - 1];
    const isOpened = previous === '{' || previous === '[';
    if (token === '}' || token === ']') {
      depth -= 1;
      output += isOpened ? token : newline() + token;
    } else {
      if (isOpened) output += newline();
      if (token === '{' || token === '[') depth += 1;
      output += token;
      if (token === ',') output += newline();
      if (token === ':') output += ' ';
    }
  });
  return output;
}

/**
 * Returns whether a content type denotes JSON.
 * @param {string | null | undefined} type
 */
export function isJson(type) {
  const mediaType = (type ?? '').split(';')[0]?.trim().toLowerCase() ?? '';
  return mediaType === 'application/json' || mediaType.endsWith('+json');
}

// Converts between stored JSON and the typed values that a module's functions use.
//
// Integers are never rounded. Whitespace and key order affect neither a decoded value nor an
// encoded one. A schema is the list of alternatives that types.mjs derives from a type.

/** Maximum nesting of a value. QuickJS parses recursively, and traps if its stack overflows. */
const MAX_DEPTH = 64;
/** Bytes passed to one function call, well below the engine's limit on arguments. */
const CHUNK_BYTES = 8192;
/** Maximum length of an integer, because converting it to a bigint takes quadratic time. */
const MAX_INTEGER_DIGITS = 1000;

/** Thrown for a value that is not JSON or does not match its type. */
export class InvalidValue {
  constructor(reason) {
    this.reason = reason;
    this.pointer = '';
  }

  toString() {
    return this.pointer ? `${this.pointer}: ${this.reason}` : this.reason;
  }
}

/** Thrown when `JSON.parse` may have rounded an integer, to retry with the slower exact parser. */
const MAYBE_ROUNDED = Symbol();

// QuickJS has no TextDecoder or TextEncoder. These built-ins use far less fuel than a loop.

function isAscii(bytes) {
  for (let start = 0; start < bytes.length; start += CHUNK_BYTES) {
    if (Math.max.apply(null, bytes.subarray(start, start + CHUNK_BYTES)) > 0x7f) return false;
  }
  return true;
}

/** Decodes UTF-8. Returns undefined if the bytes are invalid. */
export function decodeUtf8(bytes) {
  const binary = atob(bytes.toBase64());
  if (isAscii(bytes)) return binary;
  try {
    return decodeURIComponent(escape(binary));
  } catch (error) {
    if (error instanceof URIError) return undefined;
    throw error;
  }
}

/** Encodes text as UTF-8. */
export function encodeUtf8(text) {
  const base64 = btoa(unescape(encodeURI(text.toWellFormed())));
  return Uint8Array.fromBase64(base64);
}

/** Parses stored bytes as a value of the schema's type, or throws `InvalidValue`. */
export function decode(bytes, schema) {
  const text = decodeUtf8(bytes);
  if (text === undefined) throw new InvalidValue('not JSON: invalid UTF-8');
  checkDepth(text);
  try {
    return convert(JSON.parse(text), schema, false);
  } catch (error) {
    if (error === MAYBE_ROUNDED) return convert(JSON.parse(text, reviveInteger), schema, true);
    throw error instanceof SyntaxError ? new InvalidValue(`not JSON: ${error.message}`) : error;
  }
}

function checkDepth(text) {
  if (text.length <= MAX_DEPTH) return;
  if (text.split('[', MAX_DEPTH).length + text.split('{', MAX_DEPTH).length <= MAX_DEPTH) return;
  let depth = 0;
  for (const bracket of text.replace(/\\./g, '').replace(/"[^"]*"|[^"[\]{}]+/g, '')) {
    depth += bracket === '[' || bracket === '{' ? 1 : -1;
    if (depth > MAX_DEPTH) throw new InvalidValue(`nested more than ${MAX_DEPTH} levels deep`);
  }
}

const isLarge = (number) => Math.abs(number) > Number.MAX_SAFE_INTEGER;

function reviveInteger(_key, value, { source }) {
  if (typeof value !== 'number' || !isLarge(value) || /[.eE]/.test(source)) return value;
  return source.length > MAX_INTEGER_DIGITS ? Infinity : BigInt(source);
}

/** Checks `value` against the schema and returns a normalized copy, or throws `InvalidValue`. */
export function convert(value, schema, isExact) {
  const kind = typeof value;
  // Most values are strings or small integers, and every interpreted step is expensive.
  if (schema[0]?.kind === kind && schema[0].literal === undefined) {
    if (kind === 'string') return value;
    if (Number.isSafeInteger(value)) return value + 0;
  }
  return convertAlternatives(value, schema, isExact);
}

function convertAlternatives(value, schema, isExact) {
  let kind = typeof value;
  if (kind === 'object') {
    kind = value === null ? 'null' : Array.isArray(value) || value instanceof Set ? 'array' : kind;
  } else if (kind === 'number') {
    if (!isExact && isLarge(value)) throw MAYBE_ROUNDED;
    if (!Number.isFinite(value)) throw new InvalidValue(`expected a finite number, found ${value}`);
    value += 0; // Converts -0 to 0.
  }
  let firstError, wrongTag;
  for (let index = 0; index < schema.length; index++) {
    const type = schema[index];
    if (type.kind !== kind) continue;
    if (kind !== 'object' && kind !== 'array') {
      if (type.literal === undefined || type.literal === value) return value;
      continue;
    }
    // Trying every branch of a recursive union would take exponential time.
    const tag = kind === 'object' && schema.length > 1 ? findWrongTag(value, type) : undefined;
    if (tag !== undefined) {
      wrongTag ??= tag;
      continue;
    }
    try {
      return (kind === 'array' ? convertArray : convertObject)(value, type, isExact);
    } catch (error) {
      if (!(error instanceof InvalidValue)) throw error;
      firstError ??= error;
    }
  }
  if (firstError) throw firstError;
  if (wrongTag !== undefined) {
    const tags = schema.flatMap((type) => type.fields?.[wrongTag] ?? []);
    const reason = value[wrongTag] === undefined ? 'missing field' : `expected ${describe(tags)}`;
    throw withKey(new InvalidValue(reason), wrongTag);
  }
  if (Number.isSafeInteger(value) && allows(schema, 'bigint')) return BigInt(value);
  if (kind === 'bigint' && allows(schema, 'number')) {
    throw new InvalidValue('the integer is too large for the type number, which would round it');
  }
  throw new InvalidValue(`expected ${describe(schema)}, found ${kind}`);
}

const describe = (schema) =>
  [...new Set(schema.map((type) => JSON.stringify(type.literal) ?? type.kind))].join(' or ');

/** Returns a required field of `type` that allows only literals, and has another value in `value`. */
function findWrongTag(value, type) {
  type.tags ??= type.required
    .map((key) => [key, type.fields[key].map(({ literal }) => literal)])
    .filter(([, literals]) => !literals.includes(undefined));
  for (let index = 0; index < type.tags.length; index++) {
    const tag = type.tags[index];
    if (!tag[1].includes(value[tag[0]])) return tag[0];
  }
}

const allows = (schema, kind) => schema.some((type) => type.kind === kind);

function withKey(error, key) {
  if (error instanceof InvalidValue) {
    error.pointer = `/${String(key).replaceAll('~', '~0').replaceAll('/', '~1')}${error.pointer}`;
  }
  return error;
}

function convertArray(value, { tuple, element, isSet }, isExact) {
  const isUnordered = isSet || value instanceof Set;
  let elements = value instanceof Set ? [...value] : value.slice();
  if (tuple && tuple.length !== elements.length) {
    throw new InvalidValue(`expected ${tuple.length} elements, found ${elements.length}`);
  }
  for (let index = 0; index < elements.length; index++) {
    try {
      elements[index] = convert(elements[index], element ?? tuple[index], isExact);
    } catch (error) {
      throw withKey(error, index);
    }
  }
  if (isUnordered) elements = sortDistinct(elements);
  return isSet ? new Set(elements) : elements;
}

/** Sorts a set's elements: numbers and strings by value, anything else by its JSON text. */
function sortDistinct(elements) {
  if (elements.every((element) => typeof element === 'string')) return elements.sort();
  if (elements.every(Number.isFinite)) return elements.sort((a, b) => a - b);
  const byText = new Map(elements.map((element) => [stringify(element), element]));
  return [...byText.keys()].sort().map((text) => byText.get(text));
}

function convertObject(value, { fields, required, rest }, isExact) {
  const tag = value instanceof Date ? 'Date' : value[Symbol.toStringTag];
  if (tag) throw new InvalidValue(`expected a plain object, found ${tag}`);
  // Without a prototype, keys such as "constructor" are ordinary keys.
  const object = Object.create(null);
  const keys = Object.keys(value).sort();
  for (let index = 0; index < keys.length; index++) {
    const key = keys[index];
    if (value[key] === undefined) continue;
    try {
      const schema = fields[key] ?? rest;
      if (!schema) throw new InvalidValue('unknown field');
      object[key] = convert(value[key], schema, isExact);
    } catch (error) {
      throw withKey(error, key);
    }
  }
  for (const key of required) {
    if (!(key in object)) throw withKey(new InvalidValue('missing field'), key);
  }
  return object;
}

/** Serializes the result of `convert` as JSON with sorted keys and no whitespace. */
export function stringify(value) {
  if (typeof value === 'string' || Number.isSafeInteger(value)) return JSON.stringify(value);
  // The exponent prevents a large float from being parsed as a bigint later.
  if (typeof value === 'number' && isLarge(value)) return value.toExponential();
  if (typeof value !== 'object' || value === null) return String(value);
  if (Array.isArray(value) || value instanceof Set) return `[${[...value].map(stringify)}]`;
  const keys = Object.keys(value).sort();
  return `{${keys.map((key) => `${JSON.stringify(key)}:${stringify(value[key])}`)}}`;
}

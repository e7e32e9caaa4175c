// Implements kinfold's WIT interfaces with a project's exports, such as `merge` and `validate`.

import { runCall } from './environment.mjs';
import { InvalidValue, convert, decode, decodeUtf8, encodeUtf8, stringify } from './json.mjs';
import { sampleGenerator } from './samples.mjs';

/** Runs a call that returns a string to reject its input. The bindings expect it to be thrown. */
function runFallible(call) {
  const result = runCall(call);
  if (typeof result === 'string') throw result.toWellFormed();
  return result;
}

/** Returns whether values of the schema are the stored bytes, and not JSON. */
const isBinary = (schema) => schema[0]?.kind === 'bytes';

/** Returns `decode`'s value, or its `InvalidValue` error. */
function tryDecode(bytes, schema) {
  if (isBinary(schema)) return bytes;
  try {
    return decode(bytes, schema);
  } catch (error) {
    if (error instanceof InvalidValue) return error;
    throw error;
  }
}

/** Normalizes a value from the project's code, where a wrong type is a bug. */
function normalize(value, schema, origin) {
  if (isBinary(schema)) {
    if (value instanceof Uint8Array) return value.slice();
    throw new TypeError(`${origin} is invalid: expected a Uint8Array`);
  }
  try {
    return convert(value, schema, true);
  } catch (error) {
    throw error instanceof InvalidValue ? new TypeError(`${origin} is invalid: ${error}`) : error;
  }
}

/** Encodes the result of `normalize`. */
const encode = (value, schema) => (isBinary(schema) ? value : encodeUtf8(stringify(value)));

function expectRejection(result, name) {
  if (result === undefined || typeof result === 'string') return result;
  throw new TypeError(`${name} must return a string or undefined, but returned ${typeof result}`);
}

/** Decodes keys on demand, because few functions use them. */
function toItem({ table, partitionKey, sortKey }) {
  const decodeKey = (bytes) => decodeUtf8(bytes) ?? String.fromCharCode(...bytes);
  return {
    table,
    get partitionKey() {
      return decodeKey(partitionKey);
    },
    get sortKey() {
      return sortKey ? decodeKey(sortKey) : undefined;
    },
  };
}

const hex = (number, digits) => number.toString(16).padStart(digits, '0');
const compare = (a, b) => (a < b ? -1 : Number(a > b));

/** Calls the project's `fold` with the siblings, oldest first. */
function foldSiblings(project, schema, item, siblings, values) {
  const converted = siblings.map(({ contentType, writtenAt, dot }, index) => ({
    value: values[index],
    contentType,
    writtenAt: BigInt(writtenAt),
    dot: `${Array.from(dot.actor, (byte) => hex(byte, 2)).join('')}:${hex(dot.counter, 16)}`,
  }));
  converted.sort((a, b) => compare(a.writtenAt, b.writtenAt) || compare(a.dot, b.dot));
  const result = project.fold(converted, item);
  if (result === kinfold.deleted) return { tag: 'deleted' };
  if (result === kinfold.unresolved) return { tag: 'unresolved' };
  return { tag: 'merged', val: encode(normalize(result, schema, 'the result of fold'), schema) };
}

function fold(project, schema, item, siblings) {
  const decoded = siblings.map(({ value }) => (value ? tryDecode(value, schema) : undefined));
  const values = decoded.filter((value) => value !== undefined);
  const errors = [];
  for (const value of values) {
    const error =
      value instanceof InvalidValue
        ? `invalid value: ${value}`
        : expectRejection(project.checkValue?.(value), 'checkValue');
    if (error !== undefined) errors.push(error);
  }
  // The reported error must not depend on the order of the siblings.
  if (errors.length > 0) return errors.sort()[0];
  if (project.fold) return foldSiblings(project, schema, item, siblings, decoded);
  if (values.length === 0) return { tag: 'deleted' };
  // A merge may normalize its result, for example by sorting an array. Merging a single value with
  // a copy gives it the same form, as idempotence requires.
  if (values.length === 1) values.push(normalize(values[0], schema, 'the value'));
  const merged = values.reduce((a, b) =>
    normalize(project.merge(a, b, item), schema, 'the result of merge'),
  );
  return { tag: 'merged', val: encode(merged, schema) };
}

function generateSamples(project, schema, seed, count) {
  const generate = sampleGenerator(schema, seed);
  const given = project.samples ?? [];
  const first = Number(seed % BigInt(given.length || 1));
  return Array.from({ length: count }, (_, index) => {
    const sample = given.length > 0 ? given[(first + index) % given.length] : generate();
    return encode(normalize(sample, schema, 'a sample'), schema);
  });
}

/** Returns the `reconcile`, `samples` and `sampling` interfaces. */
export function mergeExports(project, [schema], description) {
  return {
    reconcile: {
      describe: () => ({ ...description, eager: project.eager === true }),
      fold: (item, siblings) => runFallible(() => fold(project, schema, toItem(item), siblings)),
    },
    samples: {
      generate: (seed, count) => runCall(() => generateSamples(project, schema, seed, count)),
    },
    sampling: { allowsMutation: () => project.mutateSamples !== false },
  };
}

/** Returns the `meaning` interface. An invalid value equals nothing. */
export function equalExports(project, [schema]) {
  const equal = (...encoded) =>
    runCall(() => {
      const values = encoded.map((bytes) => tryDecode(bytes, schema));
      const isValid = (value) => !(value instanceof InvalidValue) && project.checkValue?.(value) === undefined;
      return values.every(isValid) && project.equal(...values) === true;
    });
  return { meaning: { equal } };
}

/** Returns the `options` interface. `configure` keeps the options, or returns why it rejects them. */
export function configureExports(project, [schema]) {
  const configure = (bytes) => {
    const options = tryDecode(bytes, schema);
    if (options instanceof InvalidValue) return `${options}`;
    return expectRejection(project.configure(options), 'configure');
  };
  const set = (bytes) => {
    const rejection = configure(bytes);
    if (rejection !== undefined) throw new Error(`invalid reconciler_options: ${rejection}`);
  };
  return {
    options: {
      check: (bytes) => runFallible(() => configure(bytes)),
      set: (bytes) => runCall(() => set(bytes)),
    },
  };
}

/** Returns the `limits` interface. */
export function memoryMiBExports(project) {
  const bytes = BigInt(Math.ceil(project.memoryMiB * 2 ** 20));
  if (bytes < 0n || bytes > 2n ** 32n) throw new RangeError('memoryMiB must be from 0 to 4096');
  return { limits: { memoryBytes: () => bytes } };
}

/** Returns the validation interfaces. A value is parsed only if the function has its parameter. */
export function validateExports(project, [newSchema, oldSchema]) {
  const read = (bytes, schema) => (bytes && schema ? tryDecode(bytes, schema) : undefined);
  const check = (item, oldBytes, newBytes, ttlMs) =>
    runFallible(() => {
      const newValue = read(newBytes, newSchema);
      if (newValue instanceof InvalidValue) return `invalid value: ${newValue}`;
      let oldValue = read(oldBytes, oldSchema);
      if (oldValue instanceof InvalidValue) {
        if (!oldSchema[0]?.isUntyped) {
          return `invalid stored value: ${oldValue}; to allow repairs, declare oldValue as unknown`;
        }
        // The item may predate the validator. Passing undefined would bypass the rules for deletes.
        oldValue = oldBytes;
      }
      const ttlSeconds = ttlMs === undefined ? undefined : Number(ttlMs) / 1000;
      const result = project.validate(newValue, oldValue, toItem(item), ttlSeconds);
      return expectRejection(result, 'validate');
    });
  return { validate: { check }, validateTtl: { check } };
}

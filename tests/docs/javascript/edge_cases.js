// Tests the JavaScript SDK. Top-level code runs in QuickJS during the build, so a failed assertion
// fails the build. prepare.mjs writes the schemas of this file to `./schemas.js`.

import { equalExports, memoryMiBExports, mergeExports, validateExports } from '../kinfold/exports.mjs';
import { decodeUtf8, encodeUtf8 } from '../kinfold/json.mjs';
import schemas from './schemas.js';

/**
 * @typedef {{
 *   count?: number, id?: bigint, tags?: Set<string>, sizes?: Set<number>, extra?: unknown,
 *   stock?: Record<string, number>, point?: [number, boolean], child?: Value | null,
 *   state?: { is: 'open' } | { is: 'closed', by: string },
 * }} Value
 */

/**
 * Reads the clock and catches the exception, which the law check must report all the same.
 * @param {Value} a
 * @param {Value} b
 */
export function merge(a, b) {
  console.log('merging', a, b);
  return { count: attempt(Date.now).length };
}

/**
 * @param {{ balance: number }} [newValue]
 * @param {{ balance: number }} [oldValue]
 * @param {kinfold.Item} [item]
 */
export function validate(newValue, oldValue, item) {
  if (!newValue && oldValue) return `${item.partitionKey} holds ${oldValue.balance}`;
}

const item = { table: 't', partitionKey: encodeUtf8('zoë'), sortKey: null };
const toBytes = (value) => (typeof value === 'string' ? encodeUtf8(value) : value);
const project = {
  merge: (a, b) => Object.assign({}, a, b, a.stock && { stock: Object.assign({}, a.stock) }),
  checkValue: ({ count }) => (count === 13 ? 'unlucky' : undefined),
};
const { reconcile, samples } = mergeExports(project, schemas.merge, {});
const { check } = validateExports({ validate }, schemas.validate).validate;

function attempt(call) {
  try {
    return call();
  } catch (error) {
    return String(error);
  }
}

const fold = (...values) =>
  attempt(() => {
    const outcome = reconcile.fold(item, values.map((value) => ({ value: toBytes(value) })));
    return outcome.val ? decodeUtf8(outcome.val) : outcome.tag;
  });
const write = (before, after) => attempt(() => check(item, toBytes(before), toBytes(after)) ?? 'ok');

function expect(actual, start) {
  if (!actual.startsWith(start)) throw new Error(`expected ${start}, but got ${actual}`);
}

expect(attempt(() => '1.9'.localeCompare('1.10', 'en', { numeric: true })), 'Error: localeCompare() accepts no');
expect(attempt(() => new Date(0).toLocaleDateString('de')), 'Error: toLocaleDateString() accepts no');
expect(attempt(() => `${'a'.localeCompare('b')}${'a'.toLocaleUpperCase()}`), '-1A');
// As in Luxon, one guard does not cover the other uses. The transcript expects a warning.
globalThis.timeZone = () => (typeof Intl === 'undefined' ? 'no guard for the rest' : '') + Intl.DateTimeFormat();

const nested = (depth) => `{"extra":${'['.repeat(depth - 1)}${']'.repeat(depth - 1)}}`;
for (const unchanged of [
  '{"count":9007199254740991,"id":9007199254740993}',
  '{"count":1e+18,"extra":[-99999999999999999999999999999999999999,0.1],"id":1}',
  '{"stock":{"10":1,"9":2,"__proto__":3,"constructor":4,"toJSON":5}}',
  '{"extra":"é😀%41\\u0000\\ud800"}',
  `{"extra":"\\"${'['.repeat(70_000)}é"}`,
  '{"child":{"child":null},"point":[1,true],"state":{"by":"ann","is":"closed"}}',
  nested(64),
  ...samples.generate(1n, 20).map(decodeUtf8),
]) {
  expect(fold(unchanged), unchanged);
}
expect(fold('{ "id": 1.0, "count": 2, "count": -0 }'), '{"count":0,"id":1}');
expect(fold('{"tags":["b","a","b"]}', '{"sizes":[10,9]}'), '{"sizes":[9,10],"tags":["a","b"]}');
expect(fold(null, '{"count":1}'), '{"count":1}');
expect(fold(null, null), 'deleted');
expect(fold('{"count":13}'), 'unlucky');

for (const [invalid, reason] of [
  ['', 'not JSON'],
  ['hello', 'not JSON'],
  [Uint8Array.of(0x22, 0xff, 0x22), 'not JSON: invalid UTF-8'],
  ['null', 'expected object, found null'],
  ['{"count":9007199254740993}', '/count: the integer is too large'],
  ['{"count":1e999}', '/count: expected a finite number'],
  ['{"id":0.5}', '/id: expected bigint, found number'],
  ['{"stock":{"a/b":"1"}}', '/stock/a~1b: expected number, found string'],
  ['{"constructor":1}', '/constructor: unknown field'],
  ['{"point":[1]}', '/point: expected 2 elements'],
  ['{"state":{"is":"closed"}}', '/state/by: missing field'],
  ['{"state":{"is":"ajar"}}', '/state/is: expected "open" or "closed"'],
  ['{"state":{"by":1,"is":"closed"}}', '/state/by: expected string'],
  [nested(65), 'nested more than 64'],
  [nested(10_000), 'nested more than 64'],
]) {
  expect(fold('{}', invalid), `invalid value: ${reason}`);
  expect(fold('[]', invalid), fold(invalid, '[]'));
}

expect(write(null, '{"balance":1,"id":99999999999999999999}'), 'ok');
expect(write(null, null), 'ok');
expect(write('{"balance":5}', null), 'zoë holds 5');
expect(write(null, ''), 'invalid value: not JSON');
expect(write(null, '{}'), 'invalid value: /balance: missing field');
expect(write('[]', null), 'invalid stored value');
const unknown = schemas.merge[0][0].fields.extra;
const lenient = validateExports({ validate: (_, old) => old.constructor.name }, [unknown, unknown]);
expect(attempt(() => lenient.validate.check(item, toBytes('hello'), null)), 'Uint8Array');

const ttl = validateExports({ validate: (_new, _old, _item, seconds) => `${seconds} s` }, []);
expect(attempt(() => ttl.validateTtl.check(item, null, toBytes('1'), 1500n)), '1.5 s');
expect(attempt(() => ttl.validate.check(item, null, toBytes('1'))), 'undefined s');

// Without selection by tag, this value would take 2^25 steps.
const tree = [];
for (const literal of ['list', 'quote']) {
  const fields = { child: tree, type: [{ kind: 'string', literal }] };
  tree.push({ kind: 'object', fields, required: ['type'] });
}
const quotes = `${'{"child":'.repeat(25)}{"type":"quote"}${',"type":"quote"}'.repeat(25)}`;
expect(attempt(() => validateExports({ validate }, [tree]).validate.check(item, null, toBytes(quotes))?.toString() ?? 'ok'), 'ok');

const bytes = [[{ kind: 'bytes' }]];
const longest = { merge: (a, b) => (a.length > b.length ? a : b), equal: (a, b) => a.length === b.length };
const siblings = [Uint8Array.of(255), Uint8Array.of(0, 254)].map((value) => ({ value }));
expect(String(mergeExports(longest, bytes, {}).reconcile.fold(item, siblings).val), '0,254');
expect(String(equalExports(longest, bytes).meaning.equal(Uint8Array.of(1), Uint8Array.of(2))), 'true');
expect(String(mergeExports({ mutateSamples: false }, bytes, {}).sampling.allowsMutation()), 'false');

const version = (value, writtenAt, actor) => ({ value, writtenAt, dot: { actor: Uint8Array.of(actor), counter: 1n } });
const foldWith = (fold, ...versions) => mergeExports({ fold }, bytes, {}).reconcile.fold(item, versions);
const newest = (versions) => versions.at(-1).value ?? kinfold.deleted;
const [older, newer] = [version(Uint8Array.of(1), 9n, 17), version(Uint8Array.of(2), 10n, 2)];
expect(String(foldWith(newest, newer, older).val), '2');
expect(foldWith(newest, version(null, 10n, 16), newer, older).tag, 'deleted');
expect(foldWith(() => kinfold.unresolved, older).tag, 'unresolved');
expect(String(memoryMiBExports({ memoryMiB: 64 }).limits.memoryBytes()), '67108864');

expect(new URL('../b?q=ü', 'https://bücher.example/a/').href, 'https://xn--bcher-kva.example/b?q=%C3%BC');
expect(new TextDecoder().decode(new TextEncoder().encode('zoë😀')), 'zoë😀');
expect(String([...structuredClone({ tags: new Set([1, 2]) }).tags]), '1,2');
expect(attempt(() => Buffer.from('')), 'ReferenceError');

expect(attempt(Math.random), 'Error: Math.random() is not available');
expect(attempt(() => new Date()), 'Error: new Date() is not available');
expect(new Date(2020, 0, 1).toISOString(), '2020-01-01T00:00:00.000Z');

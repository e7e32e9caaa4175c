// Sets up the global environment before the module's code runs: `console`, source locations for
// exceptions, and errors for nondeterministic APIs.

import debug from 'wasi:kinfold/debug';
import { encodeUtf8 } from './json.mjs';

/** A node keeps 4 KiB of output per call. Logs must leave space for an exception's message. */
const MAX_LOG_BYTES = 3000;
const MAX_EXCEPTION_BYTES = 1000;
/** The top byte that marks a `memory.grow` argument as text: the letter K. */
const TEXT_MARKER = 0x4b << 24;

// Zero until a call starts, because top-level code runs during the build, where it cannot print.
let logBytesLeft = 0;
let isLoading = true;
/** The error for a read of the clock. Packages such as Day.js catch it, and return an invalid date. */
let clockError;

/** Sends at most `limit` bytes of text to the node, and returns their number. */
function print(text, limit) {
  const bytes = encodeUtf8(text.slice(0, limit)).subarray(0, limit);
  for (let index = 0; index < bytes.length; index += 3) {
    debug.print(TEXT_MARKER | (bytes[index] << 16) | (bytes[index + 1] << 8) | bytes[index + 2]);
  }
  return bytes.length;
}

function format(value) {
  if (typeof value !== 'object' || value instanceof Error) return String(value);
  try {
    return JSON.stringify(value, (_key, field) => {
      if (field instanceof Set || field instanceof Map) return [...field];
      return typeof field === 'bigint' ? JSON.rawJSON(String(field)) : field;
    });
  } catch {
    return '[circular object]';
  }
}

function log(...values) {
  if (logBytesLeft > 0) logBytesLeft -= print(`${values.map(format).join(' ')}\n`, logBytesLeft);
}

/** Returns the innermost `file:line` of the project in a stack trace. build.mjs defines the map. */
function sourceLocation(error) {
  const { entry, lines } = globalThis.kinfoldSourceMap;
  const frames = [...String(error?.stack).matchAll(/:(\d+):\d+\)?$/gm)];
  return frames.map(([, line]) => lines[line]).find(Boolean) ?? entry;
}

/** Runs one call. An uncaught exception is reported like a Rust panic: a message, then a trap. */
export function runCall(call) {
  logBytesLeft = MAX_LOG_BYTES;
  isLoading = false;
  clockError = undefined;
  try {
    const result = call();
    if (clockError) throw clockError;
    return result;
  } catch (error) {
    try {
      print(`panicked at ${sourceLocation(error)}: ${format(error)}`, MAX_EXCEPTION_BYTES);
    } finally {
      debug.trap();
    }
  }
}

const unavailable = (name) => () => {
  const error = new Error(`${name} is not available, because every replica must compute the same result`);
  if (name.includes('Date')) clockError = error;
  throw error;
};

globalThis.kinfold = { deleted: Symbol('deleted'), unresolved: Symbol('unresolved') };
globalThis.console = { log, debug: log, info: log, warn: log, error: log };
globalThis.performance = { now: unavailable('performance.now()') };
Math.random = unavailable('Math.random()');
// Packages such as Yjs note the time at which they were loaded.
Date.now = () => (isLoading ? 0 : unavailable('Date.now()')());
globalThis.Date = new Proxy(Date, {
  apply: unavailable('Date()'),
  construct: (target, args, newTarget) =>
    args.length > 0 ? Reflect.construct(target, args, newTarget) : unavailable('new Date()')(),
});
// QuickJS ignores locales and options, and would return another result than Node.js and browsers do.
for (const { prototype } of [String, Number, BigInt, Date, Array]) {
  for (const name of Object.getOwnPropertyNames(prototype).filter((name) => /locale/i.test(name))) {
    const [method, operandCount] = [prototype[name], name === 'localeCompare' ? 1 : 0];
    prototype[name] = function (...args) {
      if (args.slice(operandCount).every((argument) => argument === undefined)) return method.apply(this, args);
      throw new Error(`${name}() accepts no locale or options, because Intl is not available`);
    };
  }
}
// Otherwise, assigning to the key "__proto__" would drop the entry and replace the prototype.
delete Object.prototype.__proto__;

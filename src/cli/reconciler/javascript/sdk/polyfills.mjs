// Finds the global APIs that a project uses and QuickJS lacks.

import { runInNewContext } from 'node:vm';

import * as esbuild from 'esbuild';

const URL_POLYFILL = "import 'core-js/stable/url'; import 'core-js/stable/url-search-params';";
const ENCODING_POLYFILL = `import { TextDecoder, TextEncoder } from '@exodus/bytes/encoding-lite.js';
  Object.assign(globalThis, { TextDecoder, TextEncoder });`;
/** The code that defines each global. A module includes only the polyfills that it needs. */
const POLYFILLS = {
  URL: URL_POLYFILL,
  URLSearchParams: URL_POLYFILL,
  TextDecoder: ENCODING_POLYFILL,
  TextEncoder: ENCODING_POLYFILL,
  structuredClone: "import 'core-js/stable/structured-clone';",
};
/** The globals that modules have in addition to those of ECMAScript. */
const PROVIDED = ['atob', 'btoa', 'console', 'performance', 'queueMicrotask', 'DOMException'];
/** Lets packages load that only bind these functions, as Yjs does. */
const CRYPTO_STUB = `const fail = () => { throw new ReferenceError('crypto is not available'); };
  globalThis.crypto = { getRandomValues: fail, randomUUID: fail };`;
const MARKER = 'kinfold_global_';

/** Returns the names of the globals of Node.js and browsers that QuickJS lacks. */
function missingGlobals() {
  const standard = runInNewContext('Object.getOwnPropertyNames(globalThis)');
  const names = Object.getOwnPropertyNames(globalThis);
  const others = names.filter((name) => !standard.includes(name) && !PROVIDED.includes(name));
  return [...others, 'Intl', 'WebAssembly', 'document', 'localStorage', 'self', 'window'];
}

async function bundle(options) {
  const { outputFiles } = await esbuild.build({ bundle: true, write: false, logLevel: 'silent', ...options });
  return outputFiles[0].text;
}

/** Returns the code of the polyfills that `entry` needs, and warns about other missing globals. */
export async function polyfillsFor(entry) {
  const names = missingGlobals();
  // esbuild replaces only references to globals, and then drops unused code.
  const paths = (name) => [name, `globalThis.${name}`].map((path) => [path, MARKER + name]);
  const define = Object.fromEntries(names.flatMap(paths));
  const code = await bundle({ entryPoints: [entry], define, format: 'esm', external: ['wasi:*'] });
  const used = names.filter((name) => new RegExp(`${MARKER}${name}\\b`).test(code));

  // Code that tests for a global, or defines it, presumably works without it. Date libraries such as
  // Luxon test for a part of Intl, and need the rest.
  const isHandled = (name) =>
    name !== 'Intl' &&
    new RegExp(`typeof ${MARKER}${name}\\b|(globalThis\\.|${MARKER})${name} [?|]*= `).test(code);
  const unavailable = used.filter((name) => !POLYFILLS[name] && !isHandled(name));
  if (unavailable.length > 0) {
    console.error(
      `warning: the module or its packages use globals that are not available: ${unavailable.join(', ')}; ` +
        'code that reaches one throws a ReferenceError',
    );
  }

  const polyfills = new Set(used.map((name) => POLYFILLS[name]));
  if (unavailable.includes('crypto')) polyfills.add(CRYPTO_STUB);
  const contents = [...polyfills].join('\n');
  // The packages' builds for browsers would rely on the very globals that they define.
  return bundle({ stdin: { contents, resolveDir: '.' }, platform: 'neutral', format: 'iife' });
}

// Compiles the project in the current directory: `node kinfold/build.mjs OUTPUT_DIR` writes
// OUTPUT_DIR/module.wasm. `kinfold reconciler build` runs this script.

import { readFileSync, writeFileSync } from 'node:fs';
import { SourceMap } from 'node:module';
import { join } from 'node:path';

import { componentize } from 'componentize-qjs';
import * as esbuild from 'esbuild';

import { DEBUG_WIT, implementPrint } from './debug.mjs';
import { polyfillsFor } from './polyfills.mjs';
import { deriveSchemas } from './types.mjs';

/** The WIT interfaces that each of a project's functions implements. */
const INTERFACES = {
  merge: ['reconcile', 'samples', 'sampling'],
  equal: ['meaning'],
  validate: ['validate', 'validate-ttl'],
  configure: ['options'],
  memoryMiB: ['limits'],
};
const camelCase = (name) => name.replace(/-(.)/g, (_, letter) => letter.toUpperCase());

/** Bundles the project with the SDK. Returns the code and each line's location in the project. */
async function bundle(entry, schemas, description) {
  const exports = Object.entries(schemas).map(
    ([name, parameters]) => `export const { ${INTERFACES[name].map(camelCase)} } =
      sdk.${name}Exports({ ...project }, [${parameters}], ${JSON.stringify(description)});`,
  );
  const contents = `import * as sdk from './kinfold/exports.mjs';
    import * as project from ${JSON.stringify(`./${entry}`)};
    ${exports.join('\n')}`;
  const { outputFiles } = await esbuild.build({
    stdin: { contents, resolveDir: '.', sourcefile: 'kinfold/entry.mjs' },
    // The polyfills come first, because they use APIs that the SDK disables.
    banner: { js: await polyfillsFor(entry) },
    bundle: true,
    format: 'esm',
    target: 'es2023',
    external: ['wasi:kinfold/debug'],
    outfile: 'module.js',
    sourcemap: 'external',
    write: false,
    logLevel: 'silent',
  });
  const output = (suffix) => outputFiles.find(({ path }) => path.endsWith(suffix)).text;
  const code = output('.js');
  const sourceMap = new SourceMap(JSON.parse(output('.map')));
  const lines = {};
  code.split('\n').forEach((line, index) => {
    const { originalSource, originalLine } = sourceMap.findEntry(index, line.length);
    if (originalSource && !/^kinfold\/|node_modules\//.test(originalSource)) {
      lines[index + 1] = `${originalSource}:${originalLine + 1}`;
    }
  });
  return { code, lines };
}

async function build(outputDir) {
  const manifest = JSON.parse(readFileSync('package.json', 'utf8'));
  const { main: entry, description: summary = '', version = '' } = manifest;
  if (!entry) throw new Error('package.json: set "main" to the source file, such as src/index.ts');
  const schemas = deriveSchemas(entry);
  const { code, lines } = await bundle(entry, schemas, { summary, version });

  const exports = Object.keys(schemas).flatMap((name) => INTERFACES[name]);
  const world = `world javascript {
    import wasi:kinfold/debug;
    ${exports.map((name) => `export ${name};`).join(' ')}
  }`;
  const witPath = join(outputDir, 'module.wit');
  writeFileSync(witPath, [readFileSync('kinfold/wit/reconciler.wit'), world, DEBUG_WIT].join('\n'));

  const { component } = await componentize({
    witPath,
    world: 'javascript',
    jsSource: `${code}\nglobalThis.kinfoldSourceMap = ${JSON.stringify({ entry, lines })};`,
    stubWasi: true,
    sync: true,
    optSize: true,
    // Reference counting still frees memory, and cycles last only until the call ends.
    disableGc: true,
  }).catch((error) => {
    // Top-level code runs during the build, so the message can contain a stack trace.
    const locate = (frame, line) => lines[line] ?? frame;
    throw new Error(error.message.replace(/[^\s(]+:(\d+):\d+/g, locate));
  });
  writeFileSync(join(outputDir, 'module.wasm'), implementPrint(component));
}

try {
  await build(process.argv[2]);
} catch (error) {
  console.error(error.message);
  process.exitCode = 1;
}

// Tests the type analysis, and writes the schemas that the assertions in edge_cases.js use. The
// arguments are the paths of the source templates.

import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';

import { deriveSchemas } from '../kinfold/types.mjs';

const { merge, validate } = deriveSchemas('src/index.js');
writeFileSync('src/schemas.js', `export default { merge: [${merge}], validate: [${validate}] };`);

for (const template of process.argv.slice(2)) {
  const [[valueSchema]] = Object.values(deriveSchemas(template));
  assert.equal(eval(valueSchema)[0].kind, 'object', `${template} declares its value type`);
}

writeFileSync('src/binary.ts', 'export const merge = (a: Uint8Array, b: Uint8Array) => a, equal = () => true;');
assert.deepEqual(eval(deriveSchemas('src/binary.ts').equal[0]), [{ kind: 'bytes' }]);

for (const [source, error] of [
  ['export const merge = (a: number, b: number): string => a;', /bad\.ts\(1,\d+\): error TS/],
  ['export const merge = (a: { at: Date }, b: never) => a;', /a\.at has the unsupported type Date/],
  ['export const validate = (value?: number) => value === 1;', /must return a string/],
  ['export function validate(value: number) {}', /must include undefined/],
  ['function merge() {}', /export a function named merge, fold or validate/],
]) {
  writeFileSync('src/bad.ts', source);
  assert.throws(() => deriveSchemas('src/bad.ts'), error);
}

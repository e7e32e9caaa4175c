// Run with `npm test`. `kinfold reconciler check` tests the merge laws on generated values.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { merge } from '../SOURCE';

test('a merge keeps the wishes of both writers, in either order', () => {
  // A merge may modify its arguments, so each call gets new ones.
  const ann = () => ({ fig: new Set(['ann']) });
  const bob = () => ({ fig: new Set(['bob']), nut: new Set(['bob']) });
  const both = { fig: new Set(['ann', 'bob']), nut: new Set(['bob']) };
  assert.deepEqual(merge(ann(), bob()), both);
  assert.deepEqual(merge(bob(), ann()), both);
});

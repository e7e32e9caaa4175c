// Run with `npm test`.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { validate } from '../SOURCE';

test('a balance cannot go below zero', () => {
  assert.equal(validate({ balance: 0 }), undefined);
  assert.equal(validate({ balance: -1 }), 'the balance cannot go below zero');
});

test('only an empty account can be deleted', () => {
  assert.equal(validate(undefined, { balance: 0 }), undefined);
  assert.equal(validate(undefined, { balance: 5 }), 'the account still holds 5');
});

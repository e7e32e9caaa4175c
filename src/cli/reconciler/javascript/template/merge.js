// NAME: a shared gift list. Replace it with the merge function for your own data.
//
// kinfold checks stored values against the JSDoc type of `merge`'s first parameter, and generates test
// values from that type. A Set is stored as a sorted JSON array.

/**
 * Maps each gift to the people who want it: {"fig":["ann","bob"]}.
 * @typedef {Record<string, Set<string>>} GiftList
 */

/**
 * Merges two concurrent values. It may modify its arguments.
 *
 * Replicas merge in any order and grouping, and more than once. The function must therefore be
 * commutative, associative and idempotent, like a union or a maximum, and unlike a sum.
 *
 * @param {GiftList} a
 * @param {GiftList} b
 */
export function merge(a, b) {
  for (const [gift, names] of Object.entries(b)) {
    a[gift] = new Set([...(a[gift] ?? []), ...names]);
  }
  return a;
}

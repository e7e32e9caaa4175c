// A reconciler in JavaScript that merges JSON arrays of strings by union.
//
// Set union is commutative, associative and idempotent, and the result is sorted so that equal sets
// have equal bytes. The item is deleted only if all siblings are tombstones. See
// docs/module-reference.md for build steps and costs.

// Convert UTF-8 without TextDecoder, which small engines lack.
const decodeUtf8 = (bytes) =>
  decodeURIComponent(Array.from(bytes, (byte) => '%' + (byte + 256).toString(16).slice(1)).join(''));
const encodeUtf8 = (text) =>
  Uint8Array.from(encodeURIComponent(text).match(/%..|./g), (piece) =>
    piece[0] === '%' ? parseInt(piece.slice(1), 16) : piece.charCodeAt(0));

// Compare by code unit, so that the order does not depend on the locale.
const compare = (a, b) => (a < b ? -1 : a > b ? 1 : 0);

function parseTags(value) {
  const tags = JSON.parse(decodeUtf8(value));
  if (!Array.isArray(tags) || tags.some((tag) => typeof tag !== 'string')) {
    throw 'expected a JSON array of strings';
  }
  return tags;
}

export const reconcile = {
  describe() {
    return {
      summary: 'A set of tags, merged by union',
      version: '1.0.0',
      eager: false,
    };
  },

  fold(item, siblings) {
    const present = siblings.filter((sibling) => sibling.value);
    if (present.length === 0) {
      return { tag: 'deleted' };
    }
    const union = new Set(present.flatMap((sibling) => parseTags(sibling.value)));
    return { tag: 'merged', val: encodeUtf8(JSON.stringify([...union].sort(compare))) };
  },
};

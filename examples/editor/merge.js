// A three-way merge, for what the user types while the editor waits for a new causal context.

/** The most changed characters that `diff` locates exactly, because its time is quadratic in their
 * number. Beyond this, the range that contains them counts as replaced. */
const MAX_DIFF_DISTANCE = 1_000;

/** Returns the shortest edit from one array to another, as a linked list from its last step, or
 * undefined if it is too long. This is Myers' algorithm. */
function shortestEdit(old, text) {
  let paths = [];
  for (let distance = 0; distance <= MAX_DIFF_DISTANCE; distance++) {
    const longer = [];
    for (let index = 0; index <= distance; index++) {
      const [left, above] = [paths[index - 1], paths[index]];
      const isInsertion = above !== undefined && (left === undefined || left.x < above.x);
      const previous = isInsertion ? above : left;
      let x = previous ? previous.x + Number(!isInsertion) : 0;
      let y = previous ? previous.y + Number(isInsertion) : 0;
      while (x < old.length && old[x] === text[y]) [x, y] = [x + 1, y + 1];
      longer.push({ x, y, isInsertion, previous });
      if (x >= old.length && y >= text.length) return longer.at(-1);
    }
    paths = longer;
  }
}

/** Compares two arrays of characters. Returns the deleted indexes of `old`, and the text inserted
 * before each index. */
function diff(old, text) {
  let [start, end] = [0, 0];
  while (start < old.length && old[start] === text[start]) start++;
  const maxSuffix = Math.min(old.length, text.length) - start;
  while (end < maxSuffix && old.at(-1 - end) === text.at(-1 - end)) end++;
  const [removed, added] = [old.slice(start, old.length - end), text.slice(start, text.length - end)];
  let step = removed.length > 0 && added.length > 0 ? shortestEdit(removed, added) : undefined;
  if (!step) {
    const deleted = new Set(removed.map((_, index) => start + index));
    return { deleted, inserted: new Map([[start, added.join("")]]) };
  }
  const [deleted, inserted] = [new Set(), new Map()];
  for (; step.previous; step = step.previous) {
    const at = start + step.previous.x;
    if (step.isInsertion) inserted.set(at, added[step.previous.y] + (inserted.get(at) ?? ""));
    else deleted.add(at);
  }
  return { deleted, inserted };
}

/** Merges two edited versions of `earlier`, keeping the insertions of both. `offsets` maps each
 * caret position in `local` to one in the merged text. */
export function merge(earlier, local, remote) {
  const old = [...earlier];
  const [ours, theirs] = [diff(old, [...local]), diff(old, [...remote])];
  const offsets = [0];
  let text = "";
  const appendLocal = (part, isKept) => {
    for (const unit of part.split("")) {
      if (isKept) text += unit;
      offsets.push(text.length);
    }
  };
  for (const [index, character] of [...old, ""].entries()) {
    appendLocal(ours.inserted.get(index) ?? "", true);
    text += theirs.inserted.get(index) ?? "";
    if (!ours.deleted.has(index)) appendLocal(character, !theirs.deleted.has(index));
  }
  return { text, offsets };
}

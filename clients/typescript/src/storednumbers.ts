// Lets a read-modify-write put back the digits of numbers that it has read as doubles.

import { elements, members } from "./json.js";

/** Matches a string, or captures a number, in JSON text. */
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|(-?\d[\d.e+-]*)/gi;

/** The stored JSON at the place of a part of the new value. */
interface Counterpart {
  stored: string;
  /** False inside an array element that may have taken another's place. */
  isCertain: boolean;
}

/** What one double stands for. */
interface Double {
  /** The distinct stored numbers, by their digits. */
  originals: Map<string, string>;
  /** How many more times the new value has it than the stored ones. */
  growth: number;
}

const numbersIn = (json: string): string[] =>
  [...json.matchAll(STRING_OR_NUMBER)].flatMap(([, number]) => number ?? []);

/** Returns the JSON that JavaScript writes for a stored value that the caller has left alone. */
const rewritten = (stored: string): string => JSON.stringify(JSON.parse(stored));

/** Returns the digits of a JSON number without its leading and trailing zeros. */
const significantDigits = (number: string): string =>
  number
    .replace(/e.*|\D/gi, "")
    .replace(/^0+/, "")
    .match(/^.*[1-9]/)?.[0] ?? "";

/** Returns the JSON `text` with the stored digits of each number that is unchanged since the siblings
 * `storedTexts` were parsed.
 * @throws TypeError if a number could stand for several stored ones. */
export function restoreNumbers(text: string, storedTexts: readonly string[]): string {
  const storedNumbers = storedTexts.flatMap(numbersIn);
  if (storedNumbers.every((number) => String(Number(number)) === number)) return text;
  const doubles = new Map<string, Double>();
  for (const number of storedNumbers) {
    const double = doubles.get(String(Number(number))) ?? { originals: new Map(), growth: 0 };
    doubles.set(String(Number(number)), double);
    double.originals.set(significantDigits(number), number);
    double.growth--;
  }
  for (const number of numbersIn(text)) {
    const double = doubles.get(number);
    if (double) double.growth++;
  }

  // The objects and arrays that have an ambiguous number, by their rewritten text. `undefined` marks
  // a text that several distinct ones share.
  const containers = new Map<string, string | undefined>();
  const isAmbiguous = (number: string) => doubles.get(String(Number(number)))?.originals.size !== 1;
  function collectContainers(stored: string): void {
    if (!/^[{[]/.test(stored) || !numbersIn(stored).some(isAmbiguous)) return;
    const seen = rewritten(stored);
    containers.set(
      seen,
      containers.has(seen) && containers.get(seen) !== stored ? undefined : stored,
    );
    for (const part of stored[0] === "{" ? members(stored).values() : elements(stored))
      collectContainers(part);
  }
  for (const stored of storedTexts) collectContainers(stored.trim());

  function restoreNumber(number: string, counterpart: Counterpart | undefined): string {
    const double = doubles.get(number);
    const [first, second] = double?.originals.values() ?? [];
    if (!double || !first) return number;
    const isInPlace = counterpart && rewritten(counterpart.stored) === number;
    // If one of two equal doubles is gone, the other may have taken its place.
    const isCertain = counterpart?.isCertain && double.growth === 0;
    if (isInPlace && (isCertain || !second)) return counterpart.stored;
    if (second) {
      throw new TypeError(
        `JavaScript reads the stored numbers ${first} and ${second} as the same one, so nothing ` +
          "was written: use patch(), or edit the item's `text` and put() it with its `context`",
      );
    }
    // A further fraction is probably the caller's own, but a further large integer is a copied id.
    const isMovedOrCopied =
      double.growth <= 0 || Math.abs(Number(number)) > Number.MAX_SAFE_INTEGER;
    return isMovedOrCopied && significantDigits(first) !== significantDigits(number)
      ? first
      : number;
  }

  function restore(part: string, counterpart: Counterpart | undefined): string {
    const unchanged = containers.get(part);
    if (unchanged !== undefined) return unchanged;
    const sameKind = counterpart?.stored[0] === part[0] ? counterpart : undefined;
    if (part[0] === "{") {
      const storedMembers = members(sameKind?.stored ?? "{}");
      const restored = [...members(part)].map(([name, member]) => {
        const stored = storedMembers.get(name);
        const memberCounterpart = sameKind && stored ? { ...sameKind, stored } : undefined;
        return `${JSON.stringify(name)}:${restore(member, memberCounterpart)}`;
      });
      return `{${restored.join(",")}}`;
    }
    if (part[0] === "[") {
      const parts = elements(part);
      const counterparts = sameKind ? pairElements(parts, sameKind) : [];
      return `[${parts.map((element, index) => restore(element, counterparts[index])).join(",")}]`;
    }
    return /^-?\d/.test(part) ? restoreNumber(part, counterpart) : part;
  }

  const [stored, sibling] = storedTexts;
  const hasOneVersion = stored !== undefined && sibling === undefined;
  return restore(text, hasOneVersion ? { stored: stored.trim(), isCertain: true } : undefined);
}

/** Finds the stored element for each element of a new array. A pair is certain if the array has only
 * grown, if the element is unchanged and has no look-alike, or if no other element was edited. */
function pairElements(parts: readonly string[], array: Counterpart): (Counterpart | undefined)[] {
  const stored = elements(array.stored);
  const seen = stored.map(rewritten);
  const hasOnlyGrown = seen.every((element, index) => element === parts[index]);
  // `undefined` marks a text that several distinct elements share.
  const storedByText = new Map<string, string | undefined>();
  for (const [index, text] of seen.entries()) {
    const hasLookAlike = storedByText.has(text) && storedByText.get(text) !== stored[index];
    storedByText.set(text, hasLookAlike ? undefined : stored[index]);
  }
  const kept = new Set(parts);
  const hasOneEdit =
    parts.filter((part) => !storedByText.has(part)).length === 1 &&
    storedByText.size === seen.length &&
    seen.filter((text) => !kept.has(text)).length === 1;
  return parts.map((part, index) => {
    const unchanged = hasOnlyGrown ? undefined : storedByText.get(part);
    if (unchanged !== undefined) return { stored: unchanged, isCertain: array.isCertain };
    const [inPlace, seenInPlace = ""] = [stored[index], seen[index]];
    if (inPlace === undefined) return undefined;
    const isTheEdit = hasOneEdit && !kept.has(seenInPlace);
    return { stored: inPlace, isCertain: array.isCertain && (hasOnlyGrown || isTheEdit) };
  });
}

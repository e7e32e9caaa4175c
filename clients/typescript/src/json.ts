// Splits JSON without parsing its values, so that numbers keep their precision.

const SPACE = /[\s,:]*/y;
const PRIMITIVE = /[^\s,:{}[\]]*/y;

// Comparing character codes is several times faster than comparing strings.
const [QUOTE, BACKSLASH, BRACE, BRACKET, BRACE_END, BRACKET_END] = [34, 92, 123, 91, 125, 93];

/** Returns the source text of each element. The input must be a valid JSON array. */
export function elements(array: string): string[] {
  return [...parts(array)];
}

/** Returns the source text of each member. The input must be a valid JSON object. */
export function members(object: string): Map<string, string> {
  const byName = new Map<string, string>();
  let name: string | undefined;
  for (const part of parts(object)) {
    if (name === undefined) {
      name = JSON.parse(part) as string;
    } else {
      byName.set(name, part);
      name = undefined;
    }
  }
  return byName;
}

/** Yields the top-level keys and values of an array or object. */
function* parts(text: string): Generator<string> {
  let index = text.search(/[{[]/) + 1;
  for (;;) {
    SPACE.lastIndex = index;
    index += SPACE.exec(text)?.[0].length ?? 0;
    const end = endOf(text, index);
    if (end === index) return;
    yield text.slice(index, end);
    index = end;
  }
}

/** Returns the end offset of the value at `start`, or `start` if there is no value. */
function endOf(text: string, start: number): number {
  const first = text.charCodeAt(start);
  if (first === QUOTE) return endOfString(text, start);
  if (first !== BRACE && first !== BRACKET) {
    PRIMITIVE.lastIndex = start;
    return start + (PRIMITIVE.exec(text)?.[0].length ?? 0);
  }
  let depth = 0;
  for (let index = start; index < text.length; index++) {
    const code = text.charCodeAt(index);
    if (code === QUOTE) index = endOfString(text, index) - 1;
    else if (code === BRACE || code === BRACKET) depth++;
    else if ((code === BRACE_END || code === BRACKET_END) && --depth === 0) return index + 1;
  }
  return text.length;
}

function endOfString(text: string, start: number): number {
  let quote = start;
  do {
    quote = text.indexOf('"', quote + 1);
    if (quote < 0) return text.length;
  } while (isEscaped(text, quote));
  return quote + 1;
}

function isEscaped(text: string, index: number): boolean {
  let first = index;
  while (text.charCodeAt(first - 1) === BACKSLASH) first--;
  return (index - first) % 2 === 1;
}

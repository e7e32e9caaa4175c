// Splits JSON without parsing its values, so that numbers keep their precision.

const SPACE = /[\s,:]*/y;
const PRIMITIVE = /[^\s,:{}[\]]*/y;

// Comparing character codes is several times faster than comparing strings.
const [QUOTE, BACKSLASH, BRACE, BRACKET, BRACE_END, BRACKET_END] = [34, 92, 123, 91, 125, 93];

/** The source text of a JSON value. That of a nested value is located only when it is read. */
export class JsonSource {
  #text: string | undefined;
  readonly #parent: JsonSource | undefined;
  readonly #key: string | number;
  #members: Map<string, string> | undefined;
  #elements: string[] | undefined;

  /** @param origin A valid JSON text, or the array or object that has the value at `key`. */
  constructor(origin: string | JsonSource, key: string | number = "") {
    if (typeof origin === "string") this.#text = origin;
    else this.#parent = origin;
    this.#key = key;
  }

  /** The text, which is empty if the value does not exist. */
  get text(): string {
    if (this.#parent) this.#text ??= this.#parent.#textAt(this.#key);
    return this.#text ?? "";
  }

  /** Returns the source of a member or an element. */
  at(key: string | number): JsonSource {
    return new JsonSource(this, key);
  }

  #textAt(key: string | number): string | undefined {
    if (typeof key === "number") {
      this.#elements ??= elements(this.text);
      return this.#elements[key];
    }
    this.#members ??= members(this.text);
    return this.#members.get(key);
  }
}

/** Parses a JSON object. Returns an empty object for any other text. */
export function parseObject(text: string): Record<string, unknown> {
  try {
    return asObject(JSON.parse(text));
  } catch {
    return {};
  }
}

/** Returns the members of a parsed value, or none if it is a primitive. */
export function asObject(value: unknown): Record<string, unknown> {
  return typeof value === "object" && value !== null ? (value as Record<string, unknown>) : {};
}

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

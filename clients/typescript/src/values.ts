// Conversion between JavaScript values and bytes with a content type.

import { toExactText } from "./bytes.js";

export const JSON_TYPE = "application/json";
const TEXT_TYPE = "text/plain; charset=utf-8";
const BYTES_TYPE = "application/octet-stream";
// The default content type of `curl -d`.
const FORM_TYPE = "application/x-www-form-urlencoded";

export interface Encoded {
  body: string | Uint8Array;
  contentType: string;
}

function mediaType(contentType: string): string {
  return (contentType.split(";")[0] ?? "").trim().toLowerCase();
}

export function isJson(contentType: string): boolean {
  const type = mediaType(contentType);
  return type === JSON_TYPE || type.endsWith("+json");
}

/** Encodes a value. Anything but strings and bytes becomes JSON. */
export function encode(value: unknown, contentType?: string): Encoded {
  if (typeof value === "string") return { body: value, contentType: contentType ?? TEXT_TYPE };
  if (value instanceof Uint8Array) return { body: value, contentType: contentType ?? BYTES_TYPE };
  if (contentType !== undefined && !isJson(contentType)) {
    throw new TypeError(
      `only text and bytes can be written as ${contentType}: convert the value first`,
    );
  }
  return { body: toJson(value), contentType: contentType ?? JSON_TYPE };
}

/** Decodes JSON (including bodies sent by `curl -d`) and text. Returns the raw body for other
 * content types and for bodies that fail to decode. */
export function decode(body: string | Uint8Array, contentType: string): unknown {
  const text = toExactText(body);
  if (text !== undefined && (isJson(contentType) || mediaType(contentType) === FORM_TYPE)) {
    try {
      return JSON.parse(text);
    } catch {
      return body;
    }
  }
  return text !== undefined && mediaType(contentType).startsWith("text/") ? text : body;
}

/** Matches a string, or captures a number, in JSON text. */
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|(-?\d[\d.e+-]*)/gi;

function* numbersIn(json: string): Generator<string> {
  for (const [, number] of json.matchAll(STRING_OR_NUMBER)) if (number) yield number;
}

/** Returns the digits of a JSON number without its leading and trailing zeros. */
const significantDigits = (number: string) =>
  number
    .replace(/e.*|\D/gi, "")
    .replace(/^0+/, "")
    .match(/^.*[1-9]/)?.[0] ?? "";

/** Throws if `value` has a number that was rounded when one of the JSON `texts` was parsed. */
export function checkNothingRounded(texts: readonly string[], value: unknown): void {
  const rounded = new Map<number, string>();
  // Shorter numbers are exact, unless they are tiny.
  for (const text of texts.filter((text) => /[\d.]{16}|e-\d{3}/i.test(text))) {
    for (const number of numbersIn(text)) {
      const isExact = significantDigits(number) === significantDigits(String(Number(number)));
      if (!isExact) rounded.set(Number(number), number);
    }
  }
  if (rounded.size === 0 || typeof value === "string" || value instanceof Uint8Array) return;
  for (const number of numbersIn(toJson(value))) {
    const original = rounded.get(Number(number));
    if (original === undefined) continue;
    throw new TypeError(
      `JavaScript would change the stored number ${original} to ${number}, so nothing was ` +
        "written: edit the item's `text`, and put() it with the item's `context`",
    );
  }
}

/** Serializes a value as JSON. Throws where `JSON.stringify` would silently lose data. */
export function toJson(value: unknown): string {
  const text = stringify(value);
  if (text === undefined) {
    throw new TypeError(
      `cannot store ${typeof value}, so nothing was written: check for a missing \`return\`, or use delete()`,
    );
  }
  return text;
}

function stringify(value: unknown): string | undefined {
  try {
    return JSON.stringify(value, rejectLossyValues);
  } catch (error) {
    const isCircular = error instanceof RangeError || /circular|cyclic/i.test(String(error));
    throw isCircular ? new TypeError("the value is circular or nested too deeply for JSON") : error;
  }
}

function rejectLossyValues(_name: string, value: unknown): unknown {
  if (typeof value === "number" && !Number.isFinite(value)) {
    throw new TypeError(`JSON cannot represent ${value}`);
  }
  if (typeof value === "bigint") {
    throw new TypeError("JSON cannot represent a BigInt: convert it with String(…)");
  }
  if (typeof value !== "object" || value === null) return value;
  if ("then" in value && typeof value.then === "function") {
    throw new TypeError("the value is or contains a promise: `await` it first");
  }
  if (value instanceof Map || value instanceof Set || ArrayBuffer.isView(value)) {
    const kind = value.constructor.name;
    throw new TypeError(
      `JSON cannot represent a ${kind}: use an array, or Object.fromEntries(…) for a Map`,
    );
  }
  return value;
}

// Conversion between JavaScript values and bytes with a content type.

import { toExactText, toText } from "./bytes.js";
import type { Item } from "./items.js";
import { restoreNumbers } from "./storednumbers.js";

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

/** Encodes the new value of an item that was read. Unchanged numbers keep their digits. Without a
 * `contentType`, a value of the same kind keeps the item's. */
export function encodeUpdate(value: unknown, item: Item<unknown>, contentType?: string): Encoded {
  const storedType = item.contentType;
  const keepsKind = item.versions.length === 1 && kindOf(value) === kindOf(item.versions[0]);
  if (contentType === undefined && keepsKind && isJson(storedType) && typeof value === "string") {
    return { body: toJson(value), contentType: storedType };
  }
  const isVerbatim = kindOf(value) !== "json";
  const keepsType = isJson(storedType) || (isVerbatim && mediaType(storedType) !== FORM_TYPE);
  const encoded = encode(value, contentType ?? (keepsKind && keepsType ? storedType : undefined));
  if (isVerbatim) return encoded;
  return { ...encoded, body: restoreNumbers(toText(encoded.body), item.rawTexts) };
}

function kindOf(value: unknown): "text" | "bytes" | "json" {
  if (typeof value === "string") return "text";
  return value instanceof Uint8Array ? "bytes" : "json";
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

function rejectLossyValues(this: Record<string, unknown>, name: string, value: unknown): unknown {
  // `toJSON` has already turned an invalid date into null.
  if (value === null && this[name] instanceof Date) {
    throw new TypeError("JSON cannot represent an invalid Date");
  }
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

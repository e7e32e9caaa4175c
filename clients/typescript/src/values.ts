// Conversion between JavaScript values and bytes with a content type.

import { toBytes, toExactText, wellFormed } from "./bytes.js";
import type { Item } from "./items.js";
import { restoreNumbers } from "./storednumbers.js";

export const JSON_TYPE = "application/json";
const TEXT_TYPE = "text/plain; charset=utf-8";
const BYTES_TYPE = "application/octet-stream";
// The default content type of `curl -d`.
const FORM_TYPE = "application/x-www-form-urlencoded";

/** Matches each parameter of a content type, and captures its name and its quoted or plain value. */
const PARAMETER = /;\s*([^\s;=]+)=(?:"((?:[^"\\]|\\.)*)"|([^\s;]*))/g;

const UTF8_NAMES = ["utf-8", "utf8"];
/** Matches the charsets, other than UTF-8, in which ASCII text has the same bytes. */
const ASCII_SUPERSET = /^(?:us-ascii$|iso-8859-|windows-125)/;

/** A value that is stored as bytes. */
type Binary = ArrayBufferLike | ArrayBufferView | Blob;

export interface Encoded {
  body: string | Uint8Array | Blob;
  contentType: string;
}

function mediaType(contentType: string): string {
  return (contentType.split(";")[0] ?? "").trim().toLowerCase();
}

export function isJson(contentType: string): boolean {
  if (contentType === JSON_TYPE) return true;
  const type = mediaType(contentType);
  return type === JSON_TYPE || type.endsWith("+json");
}

/** Returns the charset that a content type names, in lower case, or "utf-8" if it names none. */
function charsetOf(contentType: string): string {
  if (!contentType.includes(";")) return "utf-8";
  for (const [, name, quoted, plain] of contentType.matchAll(PARAMETER)) {
    if (name?.toLowerCase() === "charset") return (quoted ?? plain ?? "").toLowerCase();
  }
  return "utf-8";
}

/** Returns whether text, encoded as UTF-8, means the same in the charset of a content type. */
export function describes(contentType: string, text: string): boolean {
  const charset = charsetOf(contentType);
  return UTF8_NAMES.includes(charset) || (ASCII_SUPERSET.test(charset) && !/\P{ASCII}/u.test(text));
}

function charsetError(contentType: string): TypeError {
  return new TypeError(
    `strings and JSON are written as UTF-8, which "${contentType}" does not describe, so nothing ` +
      "was written: write bytes, or pass a `contentType` with charset=utf-8",
  );
}

/** Labels text with a content type. Throws if that names a charset that the text does not have. */
function label(text: string, contentType: string): Encoded {
  if (!describes(contentType, text)) throw charsetError(contentType);
  return { body: text, contentType };
}

/** Returns an object's built-in class. Unlike `instanceof`, it works across realms, as in Jest. */
function classOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

function isBlob(value: unknown): value is Blob {
  return ["Blob", "File"].includes(classOf(value));
}

function isBinary(value: unknown): value is Binary {
  const isBuffer = ["ArrayBuffer", "SharedArrayBuffer"].includes(classOf(value));
  return isBuffer || ArrayBuffer.isView(value) || isBlob(value);
}

/** Returns how a value is stored. */
export function kindOf(value: unknown): "text" | "bytes" | "json" {
  if (typeof value === "string") return "text";
  return isBinary(value) ? "bytes" : "json";
}

/** Encodes a value. Anything but strings and binary values becomes JSON. */
export function encode(value: unknown, contentType?: string): Encoded {
  if (typeof value === "string") return label(wellFormed(value), contentType ?? TEXT_TYPE);
  if (isBinary(value)) {
    if (isBlob(value))
      return { body: value, contentType: contentType ?? (value.type || BYTES_TYPE) };
    const bytes = ArrayBuffer.isView(value)
      ? new Uint8Array(value.buffer, value.byteOffset, value.byteLength)
      : new Uint8Array(value);
    // The caller may reuse its buffer before a retry, and `fetch` rejects shared memory.
    return { body: bytes.slice(), contentType: contentType ?? BYTES_TYPE };
  }
  if (contentType !== undefined && !isJson(contentType)) {
    throw new TypeError(
      `only text and bytes can be written as ${contentType}: convert the value first`,
    );
  }
  return label(toJson(value), contentType ?? JSON_TYPE);
}

/** Encodes a data type operation. Anything but a binary value becomes JSON. */
export function encodeOperation(operation: unknown): Encoded {
  if (isBinary(operation)) return encode(operation, BYTES_TYPE);
  return { body: toJson(operation), contentType: JSON_TYPE };
}

/** Returns the contents of an encoded body. Only a `Blob` has to be read. */
export async function readBody(body: Encoded["body"]): Promise<string | Uint8Array> {
  return isBlob(body) ? new Uint8Array(await body.arrayBuffer()) : body;
}

/** Decodes JSON (including bodies sent by `curl -d`) and UTF-8 text. Returns the raw body for other
 * content types and charsets, and for bodies that fail to decode. */
export function decode(body: string | Uint8Array, contentType: string): unknown {
  const text = toExactText(body);
  if (text !== undefined && (isJson(contentType) || mediaType(contentType) === FORM_TYPE)) {
    try {
      return JSON.parse(text);
    } catch {
      return body;
    }
  }
  if (text === undefined || !mediaType(contentType).startsWith("text/")) return body;
  return describes(contentType, text) ? text : toBytes(body);
}

/** Encodes the new value of an item that was read. Unchanged numbers keep their digits. Unless the
 * caller or a `Blob` names a content type, a value of the same kind keeps the item's. */
export function encodeUpdate(value: unknown, item: Item<unknown>, contentType?: string): Encoded {
  const namedType = contentType ?? ((isBlob(value) && value.type) || undefined);
  const encoded = namedType === undefined ? encodeLike(value, item) : encode(value, namedType);
  if (kindOf(value) !== "json") return encoded;
  return { ...encoded, body: restoreNumbers(String(encoded.body), item.rawTexts) };
}

/** Encodes a value with the content type that all of the item's siblings have, if they are of the
 * value's kind. */
function encodeLike(value: unknown, { versions, contentTypes }: Item<unknown>): Encoded {
  const kind = kindOf(value);
  const otherCharset = contentTypes.find(
    (type, index) => isBinary(versions[index]) && !UTF8_NAMES.includes(charsetOf(type)),
  );
  if (otherCharset !== undefined && kind !== "bytes") throw charsetError(otherCharset);
  const [storedType] = contentTypes;
  const isAlike = (version: unknown, index: number) =>
    kindOf(version) === kind && contentTypes[index] === storedType;
  if (storedType === undefined || !versions.every(isAlike)) return encode(value);
  if (isJson(storedType) && kind === "text") return label(toJson(value), storedType);
  const isText = kind === "text" && mediaType(storedType) !== FORM_TYPE;
  const keepsType = isJson(storedType) || isText || kind === "bytes";
  return encode(value, keepsType ? storedType : undefined);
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

/** Serializes a query parameter like `toJson`, but writes a BigInt as a number with all its digits.
 * Returns undefined for an absent parameter. */
export function toJsonParameter(value: unknown): string | undefined {
  return stringify(value, function (name, member) {
    if (typeof member === "bigint") return JSON.rawJSON(String(member));
    return acceptOnlyJson.call(this, name, member);
  });
}

function stringify(value: unknown, replacer = acceptOnlyJson): string | undefined {
  try {
    return JSON.stringify(value, replacer);
  } catch (error) {
    const isCircular = error instanceof RangeError || /circular|cyclic/i.test(String(error));
    throw isCircular ? new TypeError("the value is circular or nested too deeply for JSON") : error;
  }
}

/** Passes on the values that JSON represents, after their `toJSON`, and throws for all others. An
 * undefined property is absent. */
function acceptOnlyJson(this: Record<string, unknown>, name: string, value: unknown): unknown {
  wellFormed(name);
  switch (typeof value) {
    case "string":
      return wellFormed(value);
    case "boolean":
      return value;
    case "number":
      if (Number.isFinite(value)) return value;
      throw new TypeError(`JSON cannot represent ${value}: use null or a string`);
    case "bigint":
      throw new TypeError("JSON cannot represent a BigInt: convert it with String(…)");
    case "undefined":
      if (!Array.isArray(this)) return value;
      throw new TypeError("JSON cannot represent undefined in an array: use null");
    case "object":
      if (value === null) {
        // `toJSON` has already turned an invalid date into null.
        if (this[name] === null || classOf(this[name]) !== "Date") return value;
        throw new TypeError("JSON cannot represent an invalid Date");
      }
      if (typeof (value as { then?: unknown }).then === "function") {
        throw new TypeError("the value is or contains a promise: `await` it first");
      }
      if (Array.isArray(value) || isRecord(value)) return value;
  }
  const kind = (value as object).constructor?.name ?? classOf(value);
  const remedy = isBinary(value)
    ? "store the bytes as the whole value, or encode them as a string"
    : "convert it to a plain object, an array or a string, or give it a toJSON method";
  throw new TypeError(`JSON cannot represent the ${kind}${name && ` in "${name}"`}: ${remedy}`);
}

/** Returns whether an object's contents are its own fields. That is true of a plain object, and of
 * an instance that has such fields, unless it is a stream or its class is built in. */
function isRecord(value: object): boolean {
  const prototype = Object.getPrototypeOf(value);
  if (prototype === Object.prototype || prototype === null) return true;
  if (classOf(value) !== "Object" || Symbol.asyncIterator in value) return false;
  // A plain object of another realm has that realm's `Object.prototype`.
  return Object.getPrototypeOf(prototype) === null || Object.keys(value).length > 0;
}

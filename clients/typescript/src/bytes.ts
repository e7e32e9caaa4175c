// Byte arrays and UTF-8 conversion.

const encoder = new TextEncoder();
// Preserve a leading byte order mark.
const lenient = new TextDecoder("utf-8", { ignoreBOM: true });
const strict = new TextDecoder("utf-8", { ignoreBOM: true, fatal: true });

/** Returns `text`. Throws if it has half a surrogate pair, which UTF-8 cannot represent. */
export function wellFormed(text: string): string {
  if (text.isWellFormed()) return text;
  throw new TypeError(
    "a key or string has an unpaired surrogate, which UTF-8 cannot represent: cut strings " +
      "between code points, or call toWellFormed()",
  );
}

/** Encodes a string as UTF-8. Returns bytes unchanged. */
export function toBytes(data: string | Uint8Array): Uint8Array {
  return typeof data === "string" ? encoder.encode(wellFormed(data)) : data;
}

/** Decodes UTF-8, replacing invalid sequences with U+FFFD. */
export function toText(data: string | Uint8Array): string {
  return typeof data === "string" ? data : lenient.decode(data);
}

/** Decodes UTF-8. Returns undefined if the input is invalid. */
export function toExactText(data: string | Uint8Array): string | undefined {
  if (typeof data === "string") return data;
  try {
    return strict.decode(data);
  } catch {
    return undefined;
  }
}

/** Joins byte arrays. The result has a buffer of its own. */
export function concat(parts: readonly Uint8Array[]): Uint8Array {
  const joined = new Uint8Array(parts.reduce((length, part) => length + part.length, 0));
  let offset = 0;
  for (const part of parts) {
    joined.set(part, offset);
    offset += part.length;
  }
  return joined;
}

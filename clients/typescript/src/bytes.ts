// UTF-8 and base64 conversion.

const encoder = new TextEncoder();
// Preserve a leading byte order mark.
const lenient = new TextDecoder("utf-8", { ignoreBOM: true });
const strict = new TextDecoder("utf-8", { ignoreBOM: true, fatal: true });

/** Encodes a string as UTF-8. Returns bytes unchanged. */
export function toBytes(data: string | Uint8Array): Uint8Array {
  return typeof data === "string" ? encoder.encode(data) : data;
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

/** Bytes per `String.fromCharCode` call, to stay below the engine's argument limit. */
const CHUNK = 0x8000;

export function toBase64(bytes: Uint8Array): string {
  let characters = "";
  for (let index = 0; index < bytes.length; index += CHUNK) {
    characters += String.fromCharCode(...bytes.subarray(index, index + CHUNK));
  }
  return btoa(characters);
}

export function fromBase64(text: string): Uint8Array {
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

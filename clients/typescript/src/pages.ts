// Bidirectional pagination for user interfaces.

import { toBytes } from "./bytes.js";
import type { Delivery } from "./delivery.js";
import type { Entry } from "./items.js";
import type { KeyPart } from "./keys.js";
import { fillPage, type ListOptions, selectRange } from "./lists.js";

export interface PageOptions extends Omit<ListOptions, "page"> {
  /** Items per page, up to 1,000. Defaults to 100. */
  size?: number | undefined;
  /** The `next` or `previous` of another page. */
  cursor?: string | undefined;
}

/** One page of a scan. Its cursors never expire, work in any process and can be used in links. They
 * reveal only keys of the scanned range. */
export interface Page<T> {
  entries: Entry<T>[];
  /** Cursor of the next page, if there is one. */
  next: string | undefined;
  /** Cursor of the previous page, if there is one. Only range queries can page backward. */
  previous: string | undefined;
}

type CursorMode = "on" | "from" | "before";

export async function page<T>(
  delivery: Delivery,
  table: string,
  partition: KeyPart | undefined,
  { cursor, size = 100, ...options }: PageOptions,
): Promise<Page<T>> {
  const [mode, key, serverCursor] = decodeCursor(cursor);
  const isBackward = mode === "before";
  const isReverse = options.reverse ?? false;
  const bounds: ListOptions = { ...options, reverse: isReverse !== isBackward || undefined };
  // `start` is inclusive and `end` is exclusive, regardless of the scan direction.
  if (mode !== "on" && key.length > 0) {
    const after = new Uint8Array([...key, 0]);
    if (isBackward === isReverse) bounds.start = isBackward ? after : key;
    else bounds.end = isBackward ? key : after;
  }
  const selection = selectRange(table, partition, bounds);
  const { entries, cursor: nextCursor } = await fillPage<T>(
    delivery,
    selection,
    size,
    serverCursor,
  );
  if (isBackward) entries.reverse();
  const hasPrevious = isBackward ? nextCursor !== undefined : cursor !== undefined;
  // An empty page follows all items. The empty key stands for the end of the range.
  const first = partition === undefined ? undefined : (entries[0]?.sortKey ?? "");
  const previous =
    hasPrevious && first !== undefined ? encodeCursor("before", toBytes(first)) : undefined;
  if (isBackward) {
    return { entries, next: key.length > 0 ? encodeCursor("from", key) : undefined, previous };
  }
  return {
    entries,
    next: nextCursor === undefined ? undefined : encodeCursor(mode, key, nextCursor),
    previous,
  };
}

/** Encodes a cursor, using URL-safe base64 for the key. */
function encodeCursor(mode: CursorMode, key: Uint8Array, serverCursor = ""): string {
  return `${mode}.${key.toBase64({ alphabet: "base64url" })}.${serverCursor}`;
}

function decodeCursor(cursor: string | undefined): [CursorMode, Uint8Array, string | undefined] {
  if (cursor === undefined) return ["on", new Uint8Array(), undefined];
  const match = /^(on|from|before)\.([\w=-]*)\.(.*)$/.exec(cursor);
  if (!match) {
    throw new TypeError(`invalid cursor "${cursor}": pass the \`next\` or \`previous\` of a page`);
  }
  const [, mode, key = "", serverCursor] = match;
  const bytes = Uint8Array.fromBase64(key, { alphabet: "base64url" });
  return [mode as CursorMode, bytes, serverCursor || undefined];
}

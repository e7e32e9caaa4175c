// The result of a put or delete.

import { itemError, parseVersion } from "./items.js";
import { isAbsent, jsonBody, type Reply, writeWarning } from "./replies.js";

/** The result of a write to a strict table. */
export interface Written {
  /** The causal context with which the next write replaces this one. */
  context: string;
  /** The item's new ETag, for `ifMatch`. */
  etag: string;
  /** The item version. Increases with every write, even across deletes, so it can serve as a
   * fencing token. Undefined in eventual tables. */
  version: number | undefined;
  /** The warning about the write. It starts with a code that has the prefix `not_`, and a colon.
   * Later releases may add codes.
   *
   * - `not_indexed`: an operation's result is not JSON, so the table's indexes omit the item.
   * - `not_deleted`: a concurrent operation may have limited a delete or a clear.
   * - `not_current`: the write has seen only what the reachable nodes had, during an outage.
   * - `not_changed`: a field of a JSON document kept its value because of its policy. */
  warning?: string;
}

/** Parses the response to a put or delete. Deleting a missing item succeeds. */
export function parseWriteResult(reply: Reply, table: string): Written {
  const { status, headers } = reply;
  const warning = writeWarning(headers);
  const written = {
    context: headers.get("kinfold-context") ?? "",
    etag: headers.get("etag") ?? "",
    version: parseVersion(headers),
    ...(warning && { warning }),
  };
  if (status < 300 || isAbsent(status, jsonBody(reply))) return written;
  throw itemError(reply, table);
}

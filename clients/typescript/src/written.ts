// The result of a put or delete.

import { toText } from "./bytes.js";
import { PreconditionFailed } from "./errors.js";
import { Item, JsonItem, parseVersion } from "./items.js";
import { members } from "./json.js";
import { errorFromReply, isAbsent, jsonBody, type Reply } from "./replies.js";

/** The result of a write to a strict table. */
export interface Written {
  /** The causal context with which the next write replaces this one. */
  context: string;
  /** The item's new ETag, for `ifMatch`. */
  etag: string;
  /** The item version. Increases with every write, even across deletes, so it can serve as a
   * fencing token. Undefined in eventual tables. */
  version: number | undefined;
}

/** Parses the response to a put or delete. Deleting a missing item succeeds. */
export function parseWriteResult(reply: Reply, table: string): Written {
  const { status, headers } = reply;
  const written = {
    context: headers.get("kinfold-context") ?? "",
    etag: headers.get("etag") ?? "",
    version: parseVersion(headers),
  };
  if (status < 300 || isAbsent(status, jsonBody(reply))) return written;
  const error = errorFromReply(reply, table);
  if (error instanceof PreconditionFailed) {
    const itemJson = members(toText(reply.body)).get("item");
    error.etag = written.etag;
    error.version = written.version;
    if (itemJson !== undefined) {
      const parsed = new JsonItem(itemJson);
      error.item = new Item(parsed.siblings(), parsed.metadata());
    } else if (written.etag === "") {
      error.item = new Item([], { ...written, rawExpiry: undefined, reason: "" });
    }
  }
  throw error;
}

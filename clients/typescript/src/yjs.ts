// Room tokens of a table with the `yjs` data type.

import type { Delivery } from "./delivery.js";
import { tablePath } from "./keys.js";
import { type CallOptions, checkOptionNames, type Ends, formatExpiry } from "./options.js";
import { errorFromReply, jsonBody } from "./replies.js";
import { JSON_TYPE, toJson } from "./values.js";

/** What a room token allows. The edits of a reader are discarded. */
export type YjsAccess = "read" | "write";

export interface YjsTokenOptions extends Pick<CallOptions, "signal"> {
  /** A duration such as "10m", or a time. The default is one hour. */
  expires?: Ends | undefined;
}

export async function createToken(
  delivery: Delivery,
  table: string,
  grant: { room: string; access: YjsAccess },
  options: YjsTokenOptions,
): Promise<string> {
  checkOptionNames(options, { signal: true, expires: true });
  const reply = await delivery.send({
    method: "POST",
    path: `${tablePath(table)}/yjs-tokens`,
    headers: { "content-type": JSON_TYPE },
    body: toJson({ ...grant, expires: formatExpiry(options.expires) }),
    signal: options.signal,
  });
  const { token } = jsonBody(reply) as { token?: string };
  if (reply.status !== 200 || !token) throw errorFromReply(reply, table);
  return token;
}

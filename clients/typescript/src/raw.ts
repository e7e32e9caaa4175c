// Raw requests, for routes that have no dedicated method.

import { toText } from "./bytes.js";
import type { Delivery, Request } from "./delivery.js";
import { type CallOptions, checkOptionNames } from "./options.js";
import { encode, readBody } from "./values.js";

export interface RequestOptions extends Pick<CallOptions, "signal"> {
  /** The body, which is encoded like an item's value. */
  body?: unknown;
  headers?: Record<string, string> | undefined;
}

/** An HTTP response of any status. */
export interface RawResponse {
  status: number;
  headers: Headers;
  body: Uint8Array;
  /** Parses the body as JSON. */
  json(): unknown;
}

export async function sendRaw(
  delivery: Delivery,
  method: Request["method"],
  path: string,
  options: RequestOptions,
): Promise<RawResponse> {
  checkOptionNames(options, { body: true, headers: true, signal: true });
  // Without the slash, the path would become part of the endpoint's host name.
  if (!path.startsWith("/")) throw new TypeError(`invalid path "${path}": start with /`);
  const fields = Object.fromEntries(new Headers(options.headers));
  const encoded =
    options.body === undefined ? undefined : encode(options.body, fields["content-type"]);
  if (encoded) fields["content-type"] = encoded.contentType;
  const { status, headers, body } = await delivery.send({
    method,
    path,
    headers: fields,
    body: encoded && (await readBody(encoded.body)),
    isRaw: true,
    sendOnce: method !== "GET",
    signal: options.signal,
  });
  // The cast is safe because a raw request is sent with `fetch`.
  return { status, headers: headers as Headers, body, json: () => JSON.parse(toText(body)) };
}

// Table management: list, create, update and drop.

import type { Delivery } from "./delivery.js";
import { query, tablePath } from "./keys.js";
import { errorFromReply, jsonBody } from "./replies.js";
import { JSON_TYPE, toJson } from "./values.js";

export async function readTables(
  delivery: Delivery,
): Promise<Record<string, Record<string, unknown>>> {
  const reply = await delivery.send({ method: "GET", path: "/v1/tables" });
  const body = jsonBody(reply) as { tables?: Record<string, unknown>[] };
  if (reply.status !== 200 || !body.tables) throw errorFromReply(reply);
  // Remove the name so that the settings can be reused to create a table.
  return Object.fromEntries(body.tables.map(({ name, ...settings }) => [name, settings]));
}

export async function makeTable(
  delivery: Delivery,
  table: string,
  settings: Readonly<Record<string, unknown>>,
  confirm = false,
): Promise<void> {
  const reply = await delivery.send({
    method: "PUT",
    kind: "table",
    path: tablePath(table) + query({ confirm: confirm ? table : undefined }),
    headers: { "content-type": JSON_TYPE },
    body: toJson(settings),
  });
  if (reply.status !== 200 && reply.status !== 201) throw errorFromReply(reply, table);
}

export async function dropTable(delivery: Delivery, table: string): Promise<void> {
  const path = tablePath(table) + query({ confirm: table });
  const reply = await delivery.send({ method: "DELETE", kind: "table", path });
  // A missing table is not an error: an earlier attempt of this call may have dropped it.
  if (reply.status >= 300 && jsonBody(reply).code !== "no_such_table")
    throw errorFromReply(reply, table);
}

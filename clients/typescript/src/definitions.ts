// Table management: list, create, update and drop.

import { type Delivery, pause, type Request } from "./delivery.js";
import { Unavailable } from "./errors.js";
import { query, tablePath } from "./keys.js";
import { errorFromReply, jsonBody, type Reply } from "./replies.js";
import { isRetryable } from "./retry.js";
import { JSON_TYPE, toJson } from "./values.js";

/** Maximum attempts to create a table. A client that loses the race finds the table on its second. */
const MAX_CREATE_ATTEMPTS = 5;
/** Delay before the second attempt. It grows, so that all attempts span a few gossip rounds. */
const CREATE_RETRY_DELAY_MS = 250;

type Settings = Readonly<Record<string, unknown>>;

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
  settings: Settings,
  confirm = false,
): Promise<void> {
  finishChange(table, await delivery.send(change("PUT", table, settings, confirm)));
}

export async function ensureTable(
  delivery: Delivery,
  table: string,
  settings: Settings,
  confirm = false,
): Promise<void> {
  const update = change("PATCH", table, settings, confirm, { prefer: "keep-indexes" });
  const create = change("PUT", table, withoutNulls(settings), confirm, { "if-none-match": "*" });
  // The loop retries the PUT itself, because it first looks for the table again.
  create.sendOnce = true;

  let created: Reply;
  for (let attempt = 1; ; attempt++) {
    const reply = await sendUpdate(delivery, update);
    if (!isMissing(reply)) return finishChange(table, reply);
    try {
      created = await delivery.send(create);
      if (created.status === 200 || created.status === 201) break;
      const mayRetry = created.status === 412 || isRetryable(created.status);
      if (!mayRetry || attempt === MAX_CREATE_ATTEMPTS) throw errorFromReply(created, table);
    } catch (error) {
      if (!(error instanceof Unavailable) || attempt === MAX_CREATE_ATTEMPTS) throw error;
    }
    await pause(CREATE_RETRY_DELAY_MS * attempt);
  }

  // The defaults of a concurrent creation on another node may have overridden these settings.
  const reply = await sendUpdate(delivery, update);
  finishChange(table, isMissing(reply) ? created : reply);
}

/** Sends a PATCH to the endpoints in rotation, until one of them knows the table. */
async function sendUpdate(delivery: Delivery, update: Request): Promise<Reply> {
  for (let sent = 1; ; sent++) {
    const reply = await delivery.send(update);
    if (!isMissing(reply) || sent === delivery.endpointCount) return reply;
  }
}

function change(
  method: "PUT" | "PATCH",
  table: string,
  settings: Settings,
  confirm: boolean,
  headers: Record<string, string> = {},
): Request {
  return {
    method,
    kind: "table",
    path: tablePath(table) + query({ confirm: confirm ? table : undefined }),
    headers: { "content-type": JSON_TYPE, ...headers },
    body: toJson(settings),
  };
}

/** Throws if a table change was rejected, and otherwise logs its warnings. */
function finishChange(table: string, reply: Reply): void {
  if (reply.status !== 200 && reply.status !== 201) throw errorFromReply(reply, table);
  const { warnings = [] } = jsonBody(reply) as { warnings?: string[] };
  for (const warning of warnings) console.warn(`kinfold: table "${table}": ${warning}`);
}

function withoutNulls(settings: Settings): Settings {
  return Object.fromEntries(Object.entries(settings).filter(([, value]) => value !== null));
}

function isMissing(reply: Reply): boolean {
  return jsonBody(reply).code === "no_such_table";
}

export async function dropTable(delivery: Delivery, table: string): Promise<void> {
  const path = tablePath(table) + query({ confirm: table });
  const reply = await delivery.send({ method: "DELETE", kind: "table", path });
  // A missing table is not an error: an earlier attempt of this call may have dropped it.
  if (reply.status >= 300 && !isMissing(reply)) throw errorFromReply(reply, table);
}

// A table's busiest partition keys.

import type { Delivery } from "./delivery.js";
import { type KeyPart, query, tablePath } from "./keys.js";
import { type CallOptions, checkOptionNames, type OptionNames } from "./options.js";
import { errorFromReply, jsonBody } from "./replies.js";

export type HotKeysOptions = Pick<CallOptions, "signal" | "timeoutMs">;

/** A partition key with lower bounds of its request rates, and its replicas. */
export interface HotKey {
  /** A string, or bytes if the key is not valid UTF-8. */
  partitionKey: KeyPart;
  /** The partition key attribute in DynamoDB JSON. DynamoDB tables only. */
  dynamodbKey: Record<string, Record<string, string>> | undefined;
  readsPerSecond: number;
  writesPerSecond: number;
  partition: number;
  /** The nodes that store the key, in preference order. */
  primaries: string[];
  /** The partition's Raft leader, or undefined if it is unknown or the table is eventual. */
  leader: string | undefined;
}

/** A table's busiest partition keys, counted on all nodes. */
export interface HotKeys {
  /** The hot keys that the access key may read, busiest first. */
  keys: HotKey[];
  /** Nodes that did not respond, so their requests are not counted. */
  unreachableNodes: string[];
  /** Always empty, because every member of a cluster tracks hot keys. */
  outdatedNodes: string[];
}

interface HotKeyJson {
  partition_key?: string;
  partition_key_base64?: string;
  dynamodb_key?: HotKey["dynamodbKey"];
  reads_per_second: number;
  writes_per_second: number;
  partition: number;
  primaries: string[];
  leader?: string | null;
}

interface HotKeysJson {
  keys?: HotKeyJson[];
  unreachable_nodes: string[];
  outdated_nodes: string[];
}

const HOT_KEYS: OptionNames<HotKeysOptions> = { signal: true, timeoutMs: true };

export async function readHotKeys(
  delivery: Delivery,
  table: string,
  options: HotKeysOptions,
): Promise<HotKeys> {
  checkOptionNames(options, HOT_KEYS);
  const path = `${tablePath(table)}/hot-keys${query({ timeout_ms: options.timeoutMs })}`;
  const reply = await delivery.send({ method: "GET", path, signal: options.signal });
  const body = jsonBody(reply) as HotKeysJson;
  if (reply.status !== 200 || !body.keys) throw errorFromReply(reply, table);
  return {
    keys: body.keys.map(parseHotKey),
    unreachableNodes: body.unreachable_nodes,
    outdatedNodes: body.outdated_nodes,
  };
}

function parseHotKey(json: HotKeyJson): HotKey {
  return {
    partitionKey: json.partition_key ?? Uint8Array.fromBase64(json.partition_key_base64 ?? ""),
    dynamodbKey: json.dynamodb_key,
    readsPerSecond: json.reads_per_second,
    writesPerSecond: json.writes_per_second,
    partition: json.partition,
    primaries: json.primaries,
    leader: json.leader ?? undefined,
  };
}

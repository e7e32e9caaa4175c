// Call options and their conversion to request headers.

import type { Item } from "./items.js";

/** A replica count: a number, "quorum" (a majority) or "all". */
export type Copies = number | "quorum" | "all";
/** An expiry time, a TTL such as "30d", or "never". With "keep", an existing item keeps its own. */
export type Ends = Date | string;

export interface CallOptions {
  /** Aborts the call. */
  signal?: AbortSignal | undefined;
  /** With "strict", only primaries count toward the quorum; "sloppy" also counts fallbacks. */
  quorum?: "sloppy" | "strict" | undefined;
  /** How long the node waits for replicas. Keep it below the client's `timeoutMs`. */
  timeoutMs?: number | undefined;
}

export interface ReadOptions extends CallOptions {
  r?: Copies | undefined;
}

export interface GetOptions extends ReadOptions, Pick<Conditions, "ifMatch"> {
  /** Reads only the nearest replica, which may be stale. Strict tables only. */
  stale?: boolean | undefined;
  /** Returns what each sibling reads as in `versions`, unmerged. Eventual tables only. */
  siblings?: boolean | undefined;
}

export interface WatchOptions extends GetOptions {
  /** Makes the read return undefined if the item still has this ETag. */
  ifNoneMatch: Conditions["ifMatch"];
  /** How long to wait for a change, such as "30s", up to one minute. Strict tables only. */
  wait?: string | undefined;
}

export interface WriteOptions extends CallOptions {
  w?: Copies | undefined;
  /** Overrides the random idempotency key, so that an application can safely retry a write after a
   * restart. */
  idempotencyKey?: string | undefined;
}

export interface DeleteOptions extends WriteOptions {
  /** A causal context or previously read item. The write replaces only the siblings it covers. */
  context?: string | Pick<Item<unknown>, "context"> | undefined;
}

export interface OperateOptions extends WriteOptions {
  expires?: Ends | undefined;
}

export interface PutOptions extends DeleteOptions, OperateOptions {
  /** Defaults to text/plain for strings, application/octet-stream for bytes, and JSON otherwise. */
  contentType?: string | undefined;
  /** Replaces the document, text or list that the node reads. Excludes `context`. */
  replace?: boolean | undefined;
}

/** Preconditions of a write to a strict table. An unmet condition throws `PreconditionFailed`. */
export interface Conditions {
  /** Requires the item to have this ETag, from an earlier read or write. `"*"` matches any item. */
  ifMatch?: string | { readonly etag: string } | undefined;
  /** Requires that the item does not exist. */
  ifAbsent?: true | undefined;
  /** Returns the new version, the ETag and any warning, as a conditional write does, without adding
   * a condition. */
  version?: true | undefined;
}

/** Options of an operation, including its conditions. In a text or list, positions refer to the
 * version that `context` covers. */
export interface ConditionalOperateOptions
  extends OperateOptions,
    DeleteOptions,
    Omit<Conditions, "version"> {}

/** Options with none of the `Conditions` set. */
export type Unconditional = { [name in keyof Conditions]?: undefined };

/** The valid option names, for run-time validation of untyped callers. */
export type OptionNames<T> = Record<keyof T, true>;

const CALL: OptionNames<CallOptions> = { signal: true, quorum: true, timeoutMs: true };
const WRITE: OptionNames<WriteOptions> = { ...CALL, w: true, idempotencyKey: true };
export const READ: OptionNames<ReadOptions> = { ...CALL, r: true };
export const GET: OptionNames<WatchOptions> = {
  ...READ,
  stale: true,
  siblings: true,
  ifMatch: true,
  ifNoneMatch: true,
  wait: true,
};
export const DELETE: OptionNames<DeleteOptions> = { ...WRITE, context: true };
export const OPERATE: OptionNames<ConditionalOperateOptions> = {
  ...DELETE,
  expires: true,
  ifMatch: true,
  ifAbsent: true,
};
export const PUT: OptionNames<PutOptions> = {
  ...DELETE,
  expires: true,
  contentType: true,
  replace: true,
};

export const CONDITIONS: OptionNames<Conditions> = { ifMatch: true, ifAbsent: true, version: true };

/** Throws on an unknown option, listing the valid options with the closest match first. */
export function checkOptionNames(options: object, names: Record<string, true>): void {
  const allowed = Object.keys(names);
  const unknown = Object.keys(options).find((name) => !allowed.includes(name));
  if (unknown === undefined) return;
  const commonPrefixLength = (name: string) => {
    const end = [...name].findIndex((character, index) => character !== unknown[index]);
    return end < 0 ? name.length : end;
  };
  allowed.sort((one, other) => commonPrefixLength(other) - commonPrefixLength(one));
  throw new TypeError(`unknown option "${unknown}"; this call takes ${allowed.join(", ")}`);
}

export function formatExpiry(expires: Ends | undefined): string | undefined {
  return expires instanceof Date ? expires.toISOString() : expires;
}

/** Returns the idempotency key header and, if given, the causal context header. */
export function writeHeaders({ idempotencyKey, context }: DeleteOptions): Record<string, string> {
  const headers: Record<string, string> = {
    "idempotency-key": idempotencyKey ?? newIdempotencyKey(),
  };
  const token = contextToken(context);
  if (token) headers["kinfold-context"] = token;
  return headers;
}

/** Largest value for which a conditional write requests the current item on failure. The same
 * header makes a successful response echo the written value. */
const MAX_ECHO_BYTES = 4_096;

/** Returns the precondition headers for a write of `length` bytes. */
export function conditionHeaders(
  { ifMatch, ifAbsent }: Conditions,
  length: number,
): Record<string, string> {
  if (ifMatch === undefined && !ifAbsent) return {};
  const preferHeader: Record<string, string> =
    length <= MAX_ECHO_BYTES ? { prefer: "return=representation" } : {};
  if (ifMatch === undefined) return { ...preferHeader, "if-none-match": "*" };
  if (ifAbsent) throw new TypeError("`ifMatch` and `ifAbsent` are mutually exclusive");
  return { ...preferHeader, "if-match": toEtag(ifMatch, "ifMatch") };
}

/** Extracts the ETag from the value of an option: a string, an item or a write result. */
export function toEtag(source: Conditions["ifMatch"], option: "ifMatch" | "ifNoneMatch"): string {
  const etag = typeof source === "object" ? source?.etag : source;
  if (typeof etag === "string" && etag !== "") return etag;
  const hint = option === "ifMatch" ? "; use `ifAbsent: true` to create one" : "";
  throw new TypeError(`\`${option}\` must be the \`etag\` of an existing item${hint}`);
}

/** Extracts the causal context from a string or an item. Returns undefined if none was given. */
export function contextToken(context: unknown): string | undefined {
  const isItem = typeof context === "object" && context !== null && "context" in context;
  const token = isItem ? context.context : (context ?? undefined);
  if (token === undefined || typeof token === "string") return token;
  throw new TypeError("invalid `context`: pass what put() returned or an item's `context`");
}

/** Returns a random UUID. */
export function newIdempotencyKey(): string {
  // `randomUUID` is missing on non-TLS pages. The key need not be secret.
  const { crypto } = globalThis as { crypto?: Partial<Crypto> };
  if (crypto?.randomUUID) return crypto.randomUUID();
  return "00000000-0000-4000-8000-000000000000".replace(/0/g, () =>
    Math.floor(Math.random() * 16).toString(16),
  );
}

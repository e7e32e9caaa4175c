// Result types of reads, scans and the change feed, and their parsers.

import { toExactText, toText } from "./bytes.js";
import { Conflict, PreconditionFailed, type Rejected } from "./errors.js";
import { asObject, JsonSource, parseObject } from "./json.js";
import type { Key, KeyPart } from "./keys.js";
import {
  errorFromReply,
  isAbsent,
  jsonBody,
  type Reply,
  type ResponseHeaders,
  writeWarning,
} from "./replies.js";
import { decode, describes, isJson } from "./values.js";

/** One sibling's value, with its undecoded body and content type. */
interface Sibling {
  value: unknown;
  body: string | Uint8Array | JsonSource;
  contentType: string;
}

function decodeSibling(body: string | Uint8Array, contentType: string): Sibling {
  return { value: decode(body, contentType), body, contentType };
}

function bodyOf({ body }: Sibling): string | Uint8Array {
  return body instanceof JsonSource ? body.text : body;
}

/** The attributes of an item other than its values. */
interface ItemMetadata {
  context: string;
  /** The expiry timestamp, exactly as the server formatted it. */
  rawExpiry: string | undefined;
  etag: string;
  version: number | undefined;
  /** The reason why the reconciler failed to merge the siblings, if any. */
  reason: string;
  warning?: string | undefined;
  conflicts?: number | undefined;
}

/** The result of reading an item, which may not exist. */
export class Item<T> {
  /** The sibling values: none if the item is absent, several after unmerged concurrent writes.
   * Tombstones are omitted, because a delete loses to concurrent writes. */
  readonly versions: readonly T[];
  /** The causal context. A write that passes it replaces exactly the siblings read here. */
  readonly context: string;
  /** The expiry time, if the item has one. */
  readonly expires: Date | undefined;
  /** The expiry timestamp as the server formatted it, with microsecond precision.
   * @internal */
  readonly rawExpiry: string | undefined;
  /** The ETag, which identifies the item's state. */
  readonly etag: string;
  /** The item version (strict tables only). Increases with every write, even across deletes. */
  readonly version: number | undefined;
  /** The value's content type. Empty unless the item has exactly one sibling. */
  readonly contentType: string;
  /** The warning about the request that returned this item; see `Written.warning`. */
  readonly warning: string | undefined;
  /** The number of a JSON document's conflicts, which `Table.conflicts` lists. */
  readonly conflicts: number;
  readonly #siblings: readonly Sibling[];
  readonly #reason: string;

  /** @internal */
  constructor(siblings: readonly Sibling[], metadata: ItemMetadata) {
    // The caller chooses `T`; it is not checked at run time.
    this.versions = siblings.map(({ value }) => value as T);
    this.context = metadata.context;
    this.rawExpiry = metadata.rawExpiry;
    this.expires = parseTimestamp(metadata.rawExpiry);
    this.etag = metadata.etag;
    this.version = metadata.version;
    this.contentType = (siblings.length === 1 && siblings[0]?.contentType) || "";
    this.warning = metadata.warning;
    this.conflicts = metadata.conflicts ?? 0;
    this.#siblings = siblings;
    this.#reason = metadata.reason;
  }

  get exists(): boolean {
    return this.versions.length > 0;
  }

  /** The value, or undefined if the item is absent.
   * @throws Conflict if the item has unmerged siblings. */
  get value(): T | undefined {
    this.#throwIfConflict();
    return this.versions[0];
  }

  /** The undecoded value, which preserves numbers beyond 2^53 that JavaScript would round.
   * @throws Conflict if the item has unmerged siblings.
   * @throws TypeError if the value is not UTF-8. */
  get text(): string | undefined {
    this.#throwIfConflict();
    const [sibling] = this.#siblings;
    if (!sibling) return undefined;
    const { contentType } = sibling;
    const text = toExactText(bodyOf(sibling));
    if (text !== undefined && (isJson(contentType) || describes(contentType, text))) return text;
    throw new TypeError("the item is not UTF-8 text: read its bytes from `value`");
  }

  /** The content type of each sibling.
   * @internal */
  get contentTypes(): string[] {
    return this.#siblings.map(({ contentType }) => contentType);
  }

  /** The text of each sibling that was parsed as JSON, other than a string.
   * @internal */
  get rawTexts(): string[] {
    const isParsed = (index: number) =>
      !(this.versions[index] instanceof Uint8Array) && typeof this.versions[index] !== "string";
    return this.#siblings
      .filter((_, index) => isParsed(index))
      .map((sibling) => toText(bodyOf(sibling)));
  }

  #throwIfConflict() {
    if (this.versions.length < 2) return;
    const reason = this.#reason && ` (${this.#reason})`;
    throw new Conflict(
      `the item has ${this.versions.length} unmerged siblings${reason}: pass \`fold\` to ` +
        "update(), or merge `versions` and write the result with the item's `context`",
      this.versions,
    );
  }
}

/** An item returned by a scan or range query. */
export class Entry<T> extends Item<T> {
  /** A string, or bytes if the key is not valid UTF-8. */
  readonly partitionKey: KeyPart;
  /** Undefined in tables without sort keys. */
  readonly sortKey: KeyPart | undefined;
  readonly writtenAt: Date | undefined;

  /** @internal */
  constructor(parsed: JsonItem) {
    super(parsed.siblings(), parsed.metadata());
    this.partitionKey = parsed.bytes("partition_key", "partition_key_base64") ?? "";
    this.sortKey = parsed.bytes("sort_key", "sort_key_base64");
    this.writtenAt = parseTimestamp(parsed.text("written_at"));
  }

  /** The item key, in the form that table methods accept. */
  get key(): Key {
    return this.sortKey === undefined ? this.partitionKey : [this.partitionKey, this.sortKey];
  }
}

/** A change feed entry, which holds the item's current state. */
export class Change<T> extends Entry<T> {
  readonly deleted: boolean;
  /** Whether the item was removed because it expired. */
  readonly expired: boolean;
  /** The position to resume from. Save it after processing this change. Some changes may be
   * redelivered after resuming. */
  readonly cursor: string;

  /** @internal */
  constructor(parsed: JsonItem, cursor: string) {
    super(parsed);
    this.deleted = parsed.flag("deleted");
    this.expired = parsed.flag("expired");
    this.cursor = cursor;
  }
}

/** One change in the history of a strict table. Holds the item's state after the change. */
export class HistoryRecord<T> extends Change<T> {
  /** The item before the change, or undefined if it did not exist. */
  readonly old: Item<T> | undefined;
  /** An id shared by all changes of one transaction, or undefined for a single write. */
  readonly transaction: string | undefined;

  /** @internal */
  constructor(parsed: JsonItem, cursor: string) {
    super(parsed, cursor);
    this.old = parsed.item("old");
    this.transaction = parsed.text("transaction");
  }
}

/** A page, a batch response or an item in one. Preserves the raw JSON of its values. */
export class JsonItem {
  static readonly EMPTY = new JsonItem({}, new JsonSource("{}"));

  readonly fields: Readonly<Record<string, unknown>>;
  readonly #source: JsonSource;

  private constructor(fields: Record<string, unknown>, source: JsonSource) {
    this.fields = fields;
    this.#source = source;
  }

  /** Parses a response body. The result has no fields if the body is not a JSON object. */
  static parse({ body }: Pick<Reply, "body">): JsonItem {
    const text = toText(body);
    return new JsonItem(parseObject(text), new JsonSource(text));
  }

  text(name: string): string | undefined {
    const field = this.fields[name];
    return typeof field === "string" ? field : undefined;
  }

  number(name: string): number | undefined {
    const field = this.fields[name];
    return typeof field === "number" ? field : undefined;
  }

  flag(name: string): boolean {
    return this.fields[name] === true;
  }

  /** Returns a member that is either text or, under its other name, base64. */
  bytes<Name extends string>(name: Name, base64Name: `${Name}_base64`): KeyPart | undefined {
    const base64 = this.text(base64Name);
    return base64 === undefined ? this.text(name) : Uint8Array.fromBase64(base64);
  }

  /** Returns the elements of a member, or undefined if it is not an array. */
  list(name: string): JsonItem[] | undefined {
    const field = this.fields[name];
    if (!Array.isArray(field)) return undefined;
    const source = this.#source.at(name);
    return field.map((element, index) => new JsonItem(asObject(element), source.at(index)));
  }

  /** Returns a member that is itself an item, or undefined if it is missing. */
  item<T>(name: string): Item<T> | undefined {
    const field = this.fields[name];
    if (field === undefined) return undefined;
    const parsed = new JsonItem(asObject(field), this.#source.at(name));
    return new Item(parsed.siblings(), parsed.metadata());
  }

  siblings(): Sibling[] {
    const conflict = this.list("conflict");
    if (conflict) return conflict.flatMap((version) => version.siblings());
    const contentType = this.text("content_type") ?? "";
    const { value } = this.fields;
    if (value !== undefined && isJson(contentType)) {
      return [{ value, body: this.#source.at("value"), contentType }];
    }
    const body = this.bytes("value", "value_base64");
    return body === undefined ? [] : [decodeSibling(body, contentType)];
  }

  metadata(): ItemMetadata {
    return {
      context: this.text("context") ?? "",
      rawExpiry: this.text("expires"),
      etag: this.text("etag") ?? "",
      version: this.number("version"),
      reason: this.text("reason") ?? "",
      warning: this.text("warning"),
      conflicts: this.number("conflicts"),
    };
  }
}

/** Parses the response to a GET or an operation. `unmerged` is for `siblings=true`. */
export function parseItem<T>(reply: Reply, table: string, unmerged = false): Item<T> {
  const { status, headers, body } = reply;
  const header = (name: string) => headers.get(name) ?? "";
  let siblings: Sibling[] = [];
  if (status === 200 && !unmerged) {
    siblings = [decodeSibling(body, header("content-type"))];
  } else if (status === 200 || status === 300) {
    siblings = parseSiblings(toText(body));
  } else if (status !== 204 && !isAbsent(status, jsonBody(reply))) {
    throw itemError(reply, table);
  }
  return new Item(siblings, {
    context: header("kinfold-context"),
    rawExpiry: headers.get("kinfold-expires") ?? undefined,
    etag: header("etag"),
    version: parseVersion(headers),
    reason: header("kinfold-reconcile-error"),
    warning: writeWarning(headers),
    conflicts: Number(header("kinfold-conflicts")),
  });
}

/** Builds the error for a response, with the current item if a precondition failed. */
export function itemError(reply: Reply, table: string): Rejected {
  const error = errorFromReply(reply, table);
  if (!(error instanceof PreconditionFailed)) return error;
  const context = reply.headers.get("kinfold-context") ?? "";
  error.etag = reply.headers.get("etag") ?? "";
  error.version = parseVersion(reply.headers);
  error.item = JsonItem.parse(reply).item("item");
  const { etag, version } = error;
  if (etag === "")
    error.item ??= new Item([], { context, etag, version, rawExpiry: undefined, reason: "" });
  return error;
}

/** Returns the item version, or undefined if the response has none. */
export function parseVersion(headers: ResponseHeaders): number | undefined {
  const version = headers.get("kinfold-version");
  return version === null ? undefined : Number(version);
}

/** Parses the siblings of a 300 response, skipping tombstones. */
function parseSiblings(json: string): Sibling[] {
  const parsed = JSON.parse(json) as {
    siblings: { value: string | null; content_type: string }[];
  };
  return parsed.siblings.flatMap(({ value, content_type }) =>
    value === null ? [] : [decodeSibling(Uint8Array.fromBase64(value), content_type)],
  );
}

function parseTimestamp(text: string | undefined): Date | undefined {
  return text ? new Date(text) : undefined;
}

// Error types.

import type { Item } from "./items.js";

/** Base class of kinfold errors. */
export class KinfoldError extends Error {
  override name = "KinfoldError";
}

/** An item has unmerged siblings. */
export class Conflict extends KinfoldError {
  override name = "Conflict";

  constructor(
    message: string,
    /** The sibling values. */
    readonly versions: readonly unknown[],
  ) {
    super(message);
  }
}

/** No node responded. */
export class Unavailable extends KinfoldError {
  override name = "Unavailable";

  constructor(
    message: string,
    /** Whether the write may have been stored despite the error. If so, read before rewriting. */
    readonly mayBeStored: boolean,
    /** The idempotency key of the failed write. */
    readonly idempotencyKey?: string,
  ) {
    super(message);
  }
}

/** The server rejected the request. */
export class Rejected extends KinfoldError {
  // Applications compare `name`, so it keeps its released value.
  override name = "Rejected";

  constructor(
    /** The HTTP status. */
    readonly status: number,
    /** Stable, machine-readable error code. Empty if the response did not come from a node. */
    readonly code: string,
    /** Human-readable description of the error. */
    readonly detail: string,
    /** Whether the write may have been stored despite the error. If so, read before rewriting. */
    readonly mayBeStored: boolean,
    /** The table that the request addressed, if any. */
    readonly table?: string,
    /** The idempotency key of the failed write. */
    readonly idempotencyKey?: string,
  ) {
    const details = [code, table && `table "${table}"`].filter(Boolean).join(", ");
    super(details ? `${detail} (${details})` : detail);
  }
}

/** The precondition of a write to a strict table failed. Nothing was changed. */
export class PreconditionFailed extends Rejected {
  override name = "PreconditionFailed";
  /** The item's current ETag, or empty if the item does not exist. */
  etag = "";
  /** The item's current version, if the item exists. */
  version: number | undefined;
  /** The current item, if the response included it. Otherwise use `get`. */
  item: Item<unknown> | undefined;
}

/** The item's current state does not allow the operation. Nothing was changed. */
export class OperationRefused extends Rejected {
  override name = "OperationRefused";
}

/** The retry arrived after the deduplication window and was not applied. Read the item to learn
 * whether the original write succeeded. */
export class DeduplicationExpired extends Rejected {
  // Applications compare `name`, so it keeps its released value.
  override name = "DeduplicationExpired";
}

/** The write may or may not have been applied: no node responded, or none reached a quorum. To
 * learn the outcome, repeat the call with this `idempotencyKey`. The retry is deduplicated.
 *
 * Use this class with `instanceof`. The actual error is a `Rejected` if there was a response, and
 * an `Unavailable` otherwise. */
export abstract class OutcomeUnknown extends KinfoldError {
  abstract readonly idempotencyKey?: string;

  static override [Symbol.hasInstance](error: unknown): boolean {
    const isRetryable = error instanceof Rejected && error.status >= 429;
    return (isRetryable || error instanceof Unavailable) && error.mayBeStored;
  }
}

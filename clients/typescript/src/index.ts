// The kinfold client for Node.js, browsers and Deno.

export type {
  BatchOptions,
  BatchRequest,
  BatchResult,
  BatchResults,
  TransactionRequest,
} from "./batch.js";
export type { ChangesOptions } from "./changes.js";
export { Client, type ClientOptions } from "./client.js";
export type { CountOptions, IndexCountOptions } from "./counts.js";
export type {
  Cart,
  CartOperation,
  Counter,
  CounterOperation,
  LwwMap,
  MapOperation,
  OrSet,
  SetOperation,
} from "./datatypes.js";
export type { FieldConflict, MergePatch, PatchOperation } from "./documents.js";
export {
  Conflict,
  DeduplicationExpired,
  KinfoldError,
  OperationRefused,
  OutcomeUnknown,
  PreconditionFailed,
  Rejected,
  Unavailable,
} from "./errors.js";
export type { HotKey, HotKeys, HotKeysOptions } from "./hotkeys.js";
export type { IndexValue, QueryOptions, QueryPageOptions } from "./indexes.js";
export type { Change, Entry, HistoryRecord, Item } from "./items.js";
export type { Key, KeyPart } from "./keys.js";
export type { FilterOptions, ListOptions } from "./lists.js";
export type {
  CallOptions,
  ConditionalOperateOptions,
  Conditions,
  Copies,
  DeleteOptions,
  Ends,
  GetOptions,
  OperateOptions,
  PutOptions,
  ReadOptions,
  WatchOptions,
  WriteOptions,
} from "./options.js";
export type { Page, PageOptions } from "./pages.js";
export type { RawResponse, RequestOptions } from "./raw.js";
export type { Table, UpdateOptions } from "./table.js";
export type {
  AtomicBatchOptions,
  PendingResult,
  PutInTransaction,
  Transaction,
  TransactionResult,
  TransactionResults,
} from "./transactions.js";
export type { Written } from "./written.js";
export type { YjsAccess, YjsTokenOptions } from "./yjs.js";

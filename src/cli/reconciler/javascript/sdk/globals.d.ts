/** Debug output, which `kinfold reconciler logs`, `dry-run` and `replay` show. */
declare const console: Record<'log' | 'debug' | 'info' | 'warn' | 'error', (...values: unknown[]) => void>;

declare function structuredClone<T>(value: T): T;

declare class TextEncoder {
  encode(text?: string): Uint8Array<ArrayBuffer>;
  encodeInto(text: string, destination: Uint8Array): { read: number; written: number };
}

declare class TextDecoder {
  constructor(encoding?: string, options?: { fatal?: boolean; ignoreBOM?: boolean });
  readonly encoding: string;
  decode(bytes?: ArrayBuffer | ArrayBufferView, options?: { stream?: boolean }): string;
}

declare class URL {
  constructor(url: string | URL, base?: string | URL);
  static canParse(url: string | URL, base?: string | URL): boolean;
  static parse(url: string | URL, base?: string | URL): URL | null;
  href: string;
  protocol: string;
  username: string;
  password: string;
  host: string;
  hostname: string;
  port: string;
  pathname: string;
  search: string;
  hash: string;
  readonly origin: string;
  readonly searchParams: URLSearchParams;
  toJSON(): string;
}

declare class URLSearchParams {
  constructor(query?: string | Record<string, string> | Iterable<[string, string]>);
  readonly size: number;
  has(name: string): boolean;
  get(name: string): string | null;
  getAll(name: string): string[];
  set(name: string, value: string): void;
  append(name: string, value: string): void;
  delete(name: string): void;
  sort(): void;
  keys(): IterableIterator<string>;
  values(): IterableIterator<string>;
  entries(): IterableIterator<[string, string]>;
  [Symbol.iterator](): IterableIterator<[string, string]>;
}

declare namespace kinfold {
  /** The third argument of `merge` and `validate`. A key that is not UTF-8 is decoded as Latin-1. */
  interface Item {
    readonly table: string;
    readonly partitionKey: string;
    readonly sortKey: string | undefined;
  }

  /** One of the concurrent versions that `fold` receives, ordered by `writtenAt` and then by `dot`. */
  interface Sibling<T> {
    /** Undefined if this version deletes the item. */
    readonly value: T | undefined;
    readonly contentType: string;
    /** Microseconds since 1970, by the clock of the node that accepted the write. */
    readonly writtenAt: bigint;
    /** The write's unique id. */
    readonly dot: string;
  }

  /** The result of `fold` that deletes the item. */
  const deleted: unique symbol;
  /** The result of `fold` that leaves the siblings to the client. */
  const unresolved: unique symbol;
  /** What `fold` returns. */
  type Outcome<T> = T | typeof deleted | typeof unresolved;
}

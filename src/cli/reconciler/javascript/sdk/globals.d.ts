/** Debug output, which `kinfold reconciler logs`, `dry-run` and `replay` show. */
declare const console: Record<'log' | 'debug' | 'info' | 'warn' | 'error', (...values: unknown[]) => void>;

declare namespace kinfold {
  /** The third argument of `merge` and `validate`. A key that is not UTF-8 is decoded as Latin-1. */
  interface Item {
    readonly table: string;
    readonly partitionKey: string;
    readonly sortKey: string | undefined;
  }
}

import type { Client } from "kinfold-client";

export type Tables = Readonly<Record<string, Readonly<Record<string, unknown>>>>;

/** A temporary node for application tests. */
export interface Node {
  /** The URLs to pass to the application's clients. */
  readonly endpoints: readonly string[];
  readonly client: Client;
  /** Drops all tables and recreates the configured ones, empty. */
  reset(): Promise<void>;
  stop(): Promise<void>;
}

export interface NodeOptions {
  /** The tables to create. Without `tables` and `config`, the node has those of `kinfold dev`. */
  tables?: Tables;
  /** A config file with the tables and modules to deploy. */
  config?: string | URL;
  /** Path of the kinfold binary. Defaults to KINFOLD_BIN, then the `kinfold-server` package, then
   * the PATH. */
  program?: string;
}

/** Starts a node that runs until `stop()` or process exit. */
export function startNode(options?: NodeOptions): Promise<Node>;

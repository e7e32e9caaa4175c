// The consistent hashing ring, which maps items to nodes.

import { md5 } from "js-md5";

import type { KeyPart } from "./keys.js";

/** An item's table and partition key. */
export type RoutingKey = readonly [table: string, partitionKey: KeyPart];

/** Returns an item's partition: the top bits of its hash. `partitions` is a power of two, at most
 * 65,536. */
export function partition([table, partitionKey]: RoutingKey, partitions: number): number {
  // The hash reads strings as UTF-8.
  const [first = 0, second = 0] = md5.create().update(`${table}\0`).update(partitionKey).array();
  return Math.floor(((first * 256 + second) * partitions) / 65_536);
}

/** The response of `GET /v1/cluster/ring`. */
export interface Ring {
  /** The name of the responding node. */
  node: string;
  nodes: { node: string }[];
  /** Each partition's primaries, as indexes into `nodes`, in preference order. */
  owners: number[][];
}

/** Validates a ring document. Returns undefined if it is malformed. */
export function toRing(document: unknown): Ring | undefined {
  const ring = document as Partial<Ring> | null;
  const isRing =
    typeof ring?.node === "string" && Array.isArray(ring.nodes) && Array.isArray(ring.owners);
  return isRing ? (ring as Ring) : undefined;
}

/** Returns the names of an item's primaries, in preference order. */
export function primariesOf(ring: Ring, routingKey: RoutingKey): (string | undefined)[] {
  const primaries = ring.owners[partition(routingKey, ring.owners.length)] ?? [];
  return primaries.map((index) => ring.nodes[index]?.node);
}

// Types for tables of JSON documents.

/** The fields of a `T` to change, at any depth. `null` removes a field. */
export type MergePatch<T> = T extends readonly unknown[]
  ? T
  : T extends object
    ? { [Field in keyof T]?: MergePatch<T[Field]> | null }
    : T;

/** One operation of a JSON Patch. Its paths are JSON Pointers. `incr` is an extension that adds to
 * a number. In an eventual table, it requires the policy `sum`, and `test` is rejected. */
export type PatchOperation =
  | { op: "add" | "replace" | "test"; path: string; value: unknown }
  | { op: "move" | "copy"; path: string; from: string }
  | { op: "remove"; path: string }
  | { op: "incr"; path: string; value: number };

/** A field that clients have changed concurrently. Writing the field resolves it. */
export interface FieldConflict {
  /** A JSON Pointer. */
  path: string;
  /** The concurrent values, with the winner first. */
  values: unknown[];
  /** The index of the value that stands for the field's removal, if any. */
  removed?: number;
}

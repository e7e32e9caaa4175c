/**
 * Types for the parts of API responses that the console uses. Only the type checker reads this
 * file; browsers never load it.
 *
 * @typedef {{
 *   node: string, address: string, release?: string, status: string, up: boolean, zone?: string,
 *   weight?: number, partitions?: number, hints?: number, clock_offset_us?: number | null,
 *   access?: string, disk?: string,
 * }} Member
 *
 * @typedef {{ from: string, to: string, partitions_done: number, partitions: number }} Transfer
 *
 * @typedef {{
 *   node: string, cluster?: string | null, partitions?: number, layout_version: number,
 *   layout_read: number, members: Member[], under_replicated: number, strays: number,
 *   transfers: Transfer[],
 *   config_drift?: { node: string, count: number,
 *     differences: { key: string, file: string, cluster: string }[] }[],
 *   warnings?: string[],
 *   strict?: { says: string[] },
 * }} Cluster
 *
 * @typedef {{
 *   node: string, layout: number, partitions: number, nodes: { node: string, address: string }[],
 *   owners: number[][],
 * }} Ring
 *
 * @typedef {{
 *   table: string, position: string, partition: number,
 *   preference_list: { node: string, address: string, up: boolean, primary: boolean }[],
 * }} Placement
 *
 * @typedef {{
 *   name: string, n?: number, r?: number | string, w?: number | string, reconciler?: string | null,
 *   sort_keys?: boolean, changes?: string | null, expire_after?: string | null,
 *   history?: string | boolean | null,

 *   consistency?: string, api?: string, indexes?: { [name: string]: Index },
 *   deletion_protection?: boolean, schema?: { is_protected?: boolean },
 *   folds_with?: { digest: string, pinned: boolean, reconciler: string } | null,
 *   [setting: string]: unknown,
 * }} Table
 *
 * @typedef {{
 *   name: string, consistency: 'eventual' | 'strict', sort_keys: boolean,
 *   writes: ('put' | 'operation' | 'delete')[], max_value_bytes: number, reconciler: string | null,
 *   validator: string | null, document: boolean, history: boolean,
 *   indexes: { [name: string]: Index },
 * }} Capabilities
 *
 * @typedef {{
 *   value?: unknown, value_base64?: string, content_type?: string, deleted?: boolean, dot: string,
 *   written_at: string, expires?: string,
 * }} Version
 *
 * @typedef {{
 *   partition_key?: string, partition_key_base64?: string, sort_key?: string,
 *   sort_key_base64?: string, value?: unknown, value_base64?: string, content_type?: string,
 *   conflict?: Version[], reason?: string, context?: string, etag?: string, siblings?: number,
 *   written_at?: string, expires?: string, deleted?: boolean, expired?: boolean, version?: number,
 *   conflicts?: number,
 * }} Item
 *
 * A record of a table's history: the item after a change, and before it.
 * @typedef {Item & { old?: Item, transaction?: string }} Change
 *
 * @typedef {string | string[] | { keys: string[], within: boolean }} Index
 *
 * @typedef {{ items: Item[], cursor: string | null }} Page
 *
 * @typedef {{
 *   dot: string, node: string, written_at: string, size_bytes: number, content_type: string,
 *   deleted: boolean, made_by_fold: boolean, held_by: string[],
 * }} ExplainedSibling
 *
 * @typedef {{
 *   status: number, outcome: string, story: string, code?: string | null, detail?: string | null,
 *   value?: unknown, value_base64?: boolean, content_type?: string | null, context?: string | null,
 *   siblings: ExplainedSibling[],
 *   replicas: {
 *     node: string, primary: boolean, answered: boolean, saw: string, state: string | null,
 *     siblings: string[] | null,
 *   }[],
 *   reconciler?: { name: string, digest: string } | null, reason?: string | null,
 *   limit?: string | null, fuel?: number | null, time_us?: number | null,
 *   leader?: string | null, version?: number, etag?: string,
 * }} Explanation
 *
 * A sibling as returned by `?siblings=true`. A null value is a tombstone. `rendered` marks what a
 * data type's state reads as.
 * @typedef {{
 *   value: string | null, content_type: string, written_at: string, dot: string, expires?: string,
 *   rendered?: boolean,
 * }} StoredSibling
 *
 * @typedef {{ json?: unknown, text?: string, hex?: string } | null} Sample
 *
 * @typedef {{
 *   expression: string, words: string, gave: string,
 *   within?: { expression: string, value: Sample | string }[],
 * }} Side
 *
 * @typedef {{
 *   law: string, statement: string, history: string[], hint: string | null, replay: string,
 *   siblings: {
 *     name: string, value: Sample | string, written_at_us: number, dot: string,
 *   }[],
 *   left: Side, right: Side,
 * }} Counterexample
 *
 * @typedef {{ verdict: string, text: string, cases?: number, law?: string,
 *   counterexample?: string, cut_short?: boolean }} Laws
 *
 * @typedef {{
 *   folds: number, failures: number, refusals?: number, spared: number, failing_items: number,
 *   fuel: number, quarantined_since: string | null, regressed_items?: number,
 *   validator_rejections?: number,
 *   last_failure?: { error: string, at: string, table?: string, item?: string },
 *   last_regression?: { error: string, at: string, table: string, item: string },
 * }} Health
 *
 * @typedef {{
 *   digest: string, current?: boolean, built_in?: boolean, kind: string, size_bytes: number,
 *   summary?: string, version?: string, laws: Laws, health?: Health, pinned_by?: string[],
 *   uploaded_at?: string | null, uploaded_on?: string | null, strict_only?: boolean,
 * }} ModuleVersion
 *
 * @typedef {{
 *   at: string, digest: string, table: string, law: string, count: number, active: boolean,
 *   item?: string, text?: string,
 * }} Violation
 *
 * @typedef {ModuleVersion & {
 *   violations?: Violation[],
 *   name: string, tables: string[], versions: ModuleVersion[], previous: string | null,
 *   history: { at: string, deed: string, digest: string, node: string }[],
 *   migrations?: { table: string, state: string, items: number | null, failed: number | null }[],
 * }} Module
 *
 * @typedef {{
 *   outcome: string, value?: unknown, value_base64?: boolean, content_type?: string,
 *   size_bytes?: number, cut?: boolean, reason?: string,
 * }} ReadResult
 *
 * @typedef {{
 *   verdict: string, key: string, sort_key?: string, path: string, sibling_count: number,
 *   siblings: (ReadResult & { node?: string, written_at?: string, deleted?: boolean })[],
 *   present: ReadResult, candidate: ReadResult, operations?: string[], new_item?: boolean,
 * }} Example
 *
 * @typedef {{ p50: number, p99: number, max: number }} Percentiles
 *
 * @typedef {{
 *   table: string, present?: { name: string, digest: string } | null, candidate: ModuleVersion,
 *   items: number, sibling_sets: number, states: number, deleted: number, same: number,
 *   different: number, failed: number, unresolved: number, unreadable: number,
 *   newly_folded?: number, complete: boolean, stopped: string | null, elapsed_ms?: number,
 *   failures?: { reason: string, count: number }[], notes?: string[], rejection?: string | null,
 *   costs?: { present: { calls: number, fuel: Percentiles, time_us: Percentiles } | null,
 *     candidate: { calls: number, fuel: Percentiles, time_us: Percentiles } | null },
 *   differences?: Example[], failed_examples?: Example[], unresolved_examples?: Example[],
 *   unreadable_examples?: Example[], printed?: { key: string, path: string, text: string }[],
 * }} DryRun
 */

export {};

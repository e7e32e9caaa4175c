/**
 * The Hot keys tab: a table's busiest partition keys, counted on all nodes.
 */
import { apiPath, fetchJson } from './api.js';
import { h, replace, table } from './dom.js';
import { tableHeading } from './tables.js';
import { itemKeys, renderKey, renderText } from './text.js';
import { renderMissingNodes, runOrShowError } from './ui.js';

/**
 * @typedef {{ partition_key?: string, partition_key_base64?: string, dynamodb_key?: object,
 *   reads_per_second: number, writes_per_second: number, partition: number, primaries: string[],
 *   leader?: string | null }} HotKey
 * @typedef {{ keys: HotKey[], unreachable_nodes: string[] }} HotKeys
 */

const DESCRIPTION =
  'Partition keys with at least 1% of the table’s requests in the last 15 to 30 seconds, on all ' +
  'nodes together. The rates are lower bounds.';

/** @param {number} rate */
const formatRate = (rate) =>
  rate.toLocaleString('en-US', { minimumFractionDigits: 1, maximumFractionDigits: 1 });

/** @param {HotKey[]} keys */
function renderKeys(keys) {
  if (keys.length === 0) {
    return h('p', {}, 'No hot keys that you may read. An idle or evenly loaded table has none.');
  }
  const isStrict = keys.some((key) => key.leader !== undefined);
  const columns = [
    { title: 'Partition key', wide: true },
    { title: 'Reads/s', number: true },
    { title: 'Writes/s', number: true },
    { title: 'Partition', number: true },
    { title: isStrict ? 'Leader' : 'Primaries' },
  ];
  const rows = keys.map((key) => [
    key.dynamodb_key
      ? renderText(JSON.stringify(key.dynamodb_key))
      : renderKey(itemKeys(key)[0] ?? ''),
    formatRate(key.reads_per_second),
    formatRate(key.writes_per_second),
    String(key.partition),
    isStrict ? (key.leader ?? 'unknown') : key.primaries.join(', '),
  ]);
  return table('Hot keys', columns, rows);
}

/**
 * Shows the tab. It does not poll, because each request queries every node.
 * @param {import('./ui.js').View} view
 */
export function showHotKeys({ main, path, signal }) {
  const name = decodeURIComponent(path[1] ?? '');
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const load = () =>
    runOrShowError(container, 'Failed to load hot keys', async () => {
      /** @type {HotKeys} */
      const response = await fetchJson(`${apiPath(name)}/hot-keys`, { signal });
      const warnings = renderMissingNodes(response, 'its requests are not counted');
      replace(container, ...warnings, renderKeys(response.keys));
    });
  replace(
    main,
    tableHeading(name, 'Hot keys'),
    h('p', { class: 'muted' }, DESCRIPTION),
    h('p', {}, h('button', { onclick: load }, 'Refresh')),
    container,
  );
  void load();
}

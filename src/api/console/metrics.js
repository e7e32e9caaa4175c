/**
 * Health checks for the node that serves the console, based on its `/metrics`.
 */
import { send } from './api.js';
import { section } from './ui.js';
import { h, state, table } from './dom.js';
import { bytes, duration, number } from './text.js';

/** These thresholds match the alert rules in `deploy/prometheus/`. */
const LONG_LOG_BYTES = 2_000_000_000;
const LEAST_FREE_SHARE = 0.15;
const SLOW_COMMIT_SECONDS = 0.25;

/** @typedef {{ name: string, labels: { [label: string]: string }, value: number }} Sample */

/**
 * Parses the Prometheus text format, skipping lines that are not samples.
 * @param {string} text
 * @returns {Sample[]}
 */
function samples(text) {
  const found = [];
  for (const line of text.split('\n')) {
    const match = /^(\w+)(?:\{(.*)\})? (\S+)/u.exec(line);
    if (!match) continue;
    const [, name = '', said = '', value = ''] = match;
    /** @type {{ [label: string]: string }} */
    const labels = {};
    for (const [, label = '', text = ''] of said.matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/gu)) {
      labels[label] = text;
    }
    found.push({ name, labels, value: Number(value) });
  }
  return found;
}

/**
 * @typedef {{
 *   title: string, metric: string, label?: [string, string], isWell: (value: number) => boolean,
 *   show?: (value: number) => string, else: string,
 * }} Check
 */

/** @param {number} value */
const isZero = (value) => value === 0;

/** @type {Check[]} */
const CHECKS = [
  {
    title: 'Storage errors',
    metric: 'store_failures_total',
    isWell: isZero,
    else: 'The disk is failing or a row is corrupt. Check the node’s log.',
  },
  {
    title: 'WAL size',
    metric: 'store_log_bytes',
    isWell: (value) => value < LONG_LOG_BYTES,
    show: bytes,
    else: 'If the WAL keeps growing, another process has a database file open.',
  },
  {
    title: 'Write queue depth',
    metric: 'store_queue_depth',
    label: ['queue', 'write'],
    isWell: (value) => value < 1000,
    else: 'The disk cannot keep up with writes.',
  },
  {
    title: 'Quorum failures',
    metric: 'quorums_total',
    label: ['outcome', 'unmet'],
    isWell: isZero,
    else: 'Some requests reached too few replicas.',
  },
  {
    title: 'Rows repaired',
    metric: 'trees_corrected_total',
    isWell: isZero,
    else: 'Corrupt or missing rows were repaired.',
  },
  {
    title: 'Merge failures',
    metric: 'fold_failures_total',
    isWell: isZero,
    else: 'A module is failing. See the Modules page.',
  },
  {
    title: 'Quarantined modules',
    metric: 'reconciler_quarantined',
    isWell: isZero,
    else: 'Reads return unmerged siblings. See the Modules page.',
  },
  {
    title: 'Log lines dropped',
    metric: 'log_lines_dropped_total',
    isWell: isZero,
    else: 'The node’s log output is not being consumed.',
  },
];

/**
 * @param {Sample[]} all
 * @param {string} metric
 * @param {[string, string]} [label]
 */
function sum(all, metric, label) {
  const ours = all.filter(
    (one) => one.name === `kinfold_${metric}` && (!label || one.labels[label[0]] === label[1]),
  );
  return ours.length > 0 ? ours.reduce((total, one) => total + one.value, 0) : null;
}

/**
 * Returns the upper bound of the bucket with the 99th percentile, or null if there are no samples.
 * @param {Sample[]} all
 * @param {string} metric a histogram
 */
function usually(all, metric) {
  const count = sum(all, `${metric}_count`);
  if (!count) return null;
  const buckets = all.filter(({ name }) => name === `kinfold_${metric}_bucket`);
  const enough = buckets.filter(({ value }) => value >= 0.99 * count);
  return Math.min(
    ...enough.map(({ labels }) => Number((labels.le ?? '').replace('+Inf', 'Infinity'))),
  );
}

/**
 * @param {boolean} isWell
 * @param {string} words the advice to show if the check fails
 */
function verdict(isWell, words) {
  return isWell ? state('good', 'healthy') : h('span', {}, state('warn', 'warning'), ` ${words}`);
}

/**
 * Returns the table rows for free disk space and commit latency.
 * @param {Sample[]} all
 */
function disk(all) {
  const rows = [];
  const free = sum(all, 'disk_free_bytes');
  const size = sum(all, 'disk_size_bytes');
  if (free !== null && size) {
    const hasRoom = free / size >= LEAST_FREE_SHARE;
    const words = 'Disk space is low. Free up space or add nodes.';
    rows.push(['Free disk space', `${bytes(free)} of ${bytes(size)}`, verdict(hasRoom, words)]);
  }
  const commit = usually(all, 'store_commit_seconds');
  if (commit !== null) {
    const text = Number.isFinite(commit) ? `≤ ${duration(commit * 1e6)}` : 'slow';
    const words = 'The disk is slowing down writes. Check for other processes that use it.';
    rows.push(['Commit latency (p99)', text, verdict(commit <= SLOW_COMMIT_SECONDS, words)]);
  }
  return rows;
}

/**
 * Fetches the node's metrics and renders the health section.
 * @param {string} node
 * @param {AbortSignal} signal
 */
export async function health(node, signal) {
  const response = await send('metrics', { headers: { Accept: 'text/plain' }, signal });
  const all = samples(await response.text());
  const rows = disk(all);
  for (const check of CHECKS) {
    const value = sum(all, check.metric, check.label);
    if (value === null) continue;
    rows.push([
      check.title,
      (check.show ?? number)(value),
      verdict(check.isWell(value), check.else),
    ]);
  }
  const columns = [{ title: 'Check' }, { title: 'Value', number: true }, { title: 'Status' }];
  return section(
    'Node health',
    h('p', { class: 'muted' }, `Metrics for node ${node} since it started.`),
    table('Node health', columns, rows, { class: 'narrow' }),
  );
}

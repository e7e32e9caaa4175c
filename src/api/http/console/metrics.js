/**
 * Health checks for the node that serves the console, based on its `/metrics`.
 */
import { send } from './api.js';
import { section } from './ui.js';
import { h, statusBadge, table } from './dom.js';
import { formatBytes, formatDuration, formatNumber } from './text.js';

/** These thresholds match the alert rules in `deploy/prometheus/`. */
const WAL_WARNING_BYTES = 2_000_000_000;
const MIN_FREE_DISK_RATIO = 0.15;
const SLOW_COMMIT_SECONDS = 0.25;

/** @typedef {{ name: string, labels: { [label: string]: string }, value: number }} Sample */

/**
 * Parses the Prometheus text format, skipping lines that are not samples.
 * @param {string} text
 * @returns {Sample[]}
 */
function parseMetrics(text) {
  const samples = [];
  for (const line of text.split('\n')) {
    const match = /^(\w+)(?:\{(.*)\})? (\S+)/u.exec(line);
    if (!match) continue;
    const [, name = '', labelText = '', value = ''] = match;
    /** @type {{ [label: string]: string }} */
    const labels = {};
    for (const [, label = '', text = ''] of labelText.matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/gu)) {
      labels[label] = text;
    }
    samples.push({ name, labels, value: Number(value) });
  }
  return samples;
}

/**
 * @typedef {{
 *   title: string, metric: string, label?: [string, string], isHealthy: (value: number) => boolean,
 *   show?: (value: number) => string, advice: string,
 * }} Check
 */

/** @param {number} value */
const isZero = (value) => value === 0;

/** @type {Check[]} */
const CHECKS = [
  {
    title: 'Storage errors',
    metric: 'store_failures_total',
    isHealthy: isZero,
    advice: 'The disk is failing or a row is corrupt. Check the node’s log.',
  },
  {
    title: 'WAL size',
    metric: 'store_log_bytes',
    isHealthy: (value) => value < WAL_WARNING_BYTES,
    show: formatBytes,
    advice: 'If the WAL keeps growing, another process has a database file open.',
  },
  {
    title: 'Write queue depth',
    metric: 'store_queue_depth',
    label: ['queue', 'write'],
    isHealthy: (value) => value < 1000,
    advice: 'The disk cannot keep up with writes.',
  },
  {
    title: 'Quorum failures',
    metric: 'quorums_total',
    label: ['outcome', 'unmet'],
    isHealthy: isZero,
    advice: 'Some requests reached too few replicas.',
  },
  {
    title: 'Rows repaired',
    metric: 'trees_corrected_total',
    isHealthy: isZero,
    advice: 'Corrupt or missing rows were repaired.',
  },
  {
    title: 'Merge failures',
    metric: 'fold_failures_total',
    isHealthy: isZero,
    advice: 'A module is failing. See the Modules page.',
  },
  {
    title: 'Quarantined modules',
    metric: 'reconciler_quarantined',
    isHealthy: isZero,
    advice: 'Reads return unmerged siblings. See the Modules page.',
  },
  {
    title: 'Log lines dropped',
    metric: 'log_lines_dropped_total',
    isHealthy: isZero,
    advice: 'The node’s log output is not being consumed.',
  },
];

/**
 * @param {Sample[]} samples
 * @param {string} metric
 * @param {[string, string]} [label]
 */
function sum(samples, metric, label) {
  const matching = samples.filter(
    (sample) =>
      sample.name === `kinfold_${metric}` && (!label || sample.labels[label[0]] === label[1]),
  );
  return matching.length > 0 ? matching.reduce((total, sample) => total + sample.value, 0) : null;
}

/**
 * Returns the upper bound of the bucket with the 99th percentile, or null if there are no samples.
 * @param {Sample[]} samples
 * @param {string} metric a histogram
 */
function percentile99(samples, metric) {
  const count = sum(samples, `${metric}_count`);
  if (!count) return null;
  const buckets = samples.filter(({ name }) => name === `kinfold_${metric}_bucket`);
  const upperBuckets = buckets.filter(({ value }) => value >= 0.99 * count);
  return Math.min(
    ...upperBuckets.map(({ labels }) => Number((labels.le ?? '').replace('+Inf', 'Infinity'))),
  );
}

/**
 * @param {boolean} isHealthy
 * @param {string} advice the advice to show if the check fails
 */
function renderCheckStatus(isHealthy, advice) {
  return isHealthy
    ? statusBadge('good', 'healthy')
    : h('span', {}, statusBadge('warn', 'warning'), ` ${advice}`);
}

/**
 * Returns the table rows for free disk space and commit latency.
 * @param {Sample[]} samples
 */
function diskRows(samples) {
  const rows = [];
  const free = sum(samples, 'disk_free_bytes');
  const size = sum(samples, 'disk_size_bytes');
  if (free !== null && size) {
    const hasFreeSpace = free / size >= MIN_FREE_DISK_RATIO;
    const advice = 'Disk space is low. Free up space or add nodes.';
    rows.push([
      'Free disk space',
      `${formatBytes(free)} of ${formatBytes(size)}`,
      renderCheckStatus(hasFreeSpace, advice),
    ]);
  }
  const commit = percentile99(samples, 'store_commit_seconds');
  if (commit !== null) {
    const text = Number.isFinite(commit) ? `≤ ${formatDuration(commit * 1e6)}` : 'slow';
    const advice = 'The disk is slowing down writes. Check for other processes that use it.';
    rows.push([
      'Commit latency (p99)',
      text,
      renderCheckStatus(commit <= SLOW_COMMIT_SECONDS, advice),
    ]);
  }
  return rows;
}

/**
 * Fetches the node's metrics and renders the health section.
 * @param {string} node
 * @param {AbortSignal} signal
 */
export async function renderNodeHealth(node, signal) {
  const response = await send('metrics', { headers: { Accept: 'text/plain' }, signal });
  const samples = parseMetrics(await response.text());
  const rows = diskRows(samples);
  for (const check of CHECKS) {
    const value = sum(samples, check.metric, check.label);
    if (value === null) continue;
    rows.push([
      check.title,
      (check.show ?? formatNumber)(value),
      renderCheckStatus(check.isHealthy(value), check.advice),
    ]);
  }
  const columns = [{ title: 'Check' }, { title: 'Value', number: true }, { title: 'Status' }];
  return section(
    'Node health',
    h('p', { class: 'muted' }, `Metrics for node ${node} since it started.`),
    table('Node health', columns, rows, { class: 'narrow' }),
  );
}

/**
 * What `/metrics` says about the node that answers, and whether it is well.
 */
import { send } from './api.js';
import { section } from './ui.js';
import { h, state, table } from './dom.js';
import { bytes, duration, number } from './text.js';

/** These are where the alerts of `deploy/prometheus/` begin, too. */
const LONG_LOG_BYTES = 2_000_000_000;
const LEAST_FREE_SHARE = 0.15;
const SLOW_COMMIT_SECONDS = 0.25;

/** @typedef {{ name: string, labels: { [label: string]: string }, value: number }} Sample */

/**
 * Reads the text of Prometheus. What is no sample is passed over.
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
    title: 'Disk failures',
    metric: 'store_failures_total',
    isWell: isZero,
    else: 'The disk fails, or a row is damaged: see the node’s log.',
  },
  {
    title: 'Log of the store',
    metric: 'store_log_bytes',
    isWell: (value) => value < LONG_LOG_BYTES,
    show: bytes,
    else: 'If it keeps growing, another program holds a file of the store open.',
  },
  {
    title: 'Writes waiting for the disk',
    metric: 'store_queue_depth',
    label: ['queue', 'write'],
    isWell: (value) => value < 1000,
    else: 'The disk is slower than the writes.',
  },
  {
    title: 'Quorums not met',
    metric: 'quorums_total',
    label: ['outcome', 'unmet'],
    isWell: isZero,
    else: 'Requests found too few copies since this node started.',
  },
  {
    title: 'Rows repaired',
    metric: 'trees_corrected_total',
    isWell: isZero,
    else: 'Rows were damaged or vanished, and were repaired.',
  },
  {
    title: 'Failed folds',
    metric: 'fold_failures_total',
    isWell: isZero,
    else: 'A module fails: see under Playground which one.',
  },
  {
    title: 'Modules in quarantine',
    metric: 'reconciler_quarantined',
    isWell: isZero,
    else: 'Clients get siblings unfolded: see under Playground.',
  },
  {
    title: 'Log lines dropped',
    metric: 'log_lines_dropped_total',
    isWell: isZero,
    else: 'Nobody reads this node’s log.',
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
 * Within how many seconds 99 in 100 were done; null if there were none.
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
 * @param {string} words what it means if it is not
 */
function verdict(isWell, words) {
  return isWell ? state('good', 'well') : h('span', {}, state('warn', 'look closer'), ` ${words}`);
}

/**
 * What is known of the disk itself.
 * @param {Sample[]} all
 */
function disk(all) {
  const rows = [];
  const free = sum(all, 'disk_free_bytes');
  const size = sum(all, 'disk_size_bytes');
  if (free !== null && size) {
    const hasRoom = free / size >= LEAST_FREE_SHARE;
    const words = 'The disk fills up: make room, or add nodes.';
    rows.push(['Free on the disk', `${bytes(free)} of ${bytes(size)}`, verdict(hasRoom, words)]);
  }
  const commit = usually(all, 'store_commit_seconds');
  if (commit !== null) {
    const text = Number.isFinite(commit) ? `within ${duration(commit * 1e6)}` : 'slow';
    const words = 'Every write waits for the disk: look for others who use it.';
    rows.push(['99 in 100 commits', text, verdict(commit <= SLOW_COMMIT_SECONDS, words)]);
  }
  return rows;
}

/**
 * How this node and its disk fare.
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
  const columns = [{ title: 'Check' }, { title: 'Now', number: true }, { title: 'State' }];
  return section(
    'Disk and work',
    h('p', { class: 'muted' }, `Of node ${node}, which serves this page, since it started.`),
    table('Disk and work of this node', columns, rows, { class: 'narrow' }),
  );
}

/**
 * The Cluster page's list of the background jobs that have unfinished work.
 */
import { fetchJson } from './api.js';
import { h, statusBadge, table } from './dom.js';
import { formatBytes, formatInterval, renderText } from './text.js';
import { section } from './ui.js';

/**
 * @typedef {{ name: string, subject: string, node: string, state: string, stalled_seconds: number,
 *   progress: { done: number, total: number, unit?: string } | null,
 *   remaining_seconds: number | null, last_error: string | null }} Job
 */

const COLUMNS = ['Job', 'Subject', 'Node', 'State', 'Progress', 'Remaining', 'Last error'];

/** @param {Job} job */
function renderState({ state, stalled_seconds: seconds }) {
  if (state === 'running') return statusBadge('good', state);
  const text = `${state} for ${formatInterval(seconds * 1000)}`;
  return statusBadge(state === 'failing' ? 'bad' : 'warn', text);
}

/** @param {Job} job */
function renderProgress({ progress }) {
  if (!progress) return '–';
  const { done, total, unit } = progress;
  const percent = `${Math.floor((100 * done) / total)}%`;
  if (unit !== 'bytes') return percent;
  return `${percent}: ${formatBytes(done)} done, ${formatBytes(total - done)} left`;
}

/** @param {AbortSignal} signal */
export async function renderJobs(signal) {
  /** @type {{ jobs: Job[], unreachable_nodes: string[] }} */
  const response = await fetchJson('v1/jobs', { signal });
  const active = response.jobs.filter(({ state }) => state !== 'idle' && state !== 'done');
  const rows = active.map((job) => [
    job.name,
    renderText(job.subject),
    job.node,
    renderState(job),
    renderProgress(job),
    job.remaining_seconds === null ? '–' : formatInterval(job.remaining_seconds * 1000),
    renderText(job.last_error ?? '–'),
  ]);
  const columns = COLUMNS.map((title) => ({ title }));
  const missing = response.unreachable_nodes;
  return section(
    'Background jobs',
    rows.length > 0 ? table('Jobs', columns, rows) : h('p', {}, 'No job reports unfinished work.'),
    missing.length > 0 && h('p', { class: 'muted' }, `No report from ${missing.join(', ')}.`),
  );
}

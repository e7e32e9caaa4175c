/**
 * The Replication page: the state and lag of the tables that this cluster pulls from other clusters.
 */
import { fetchJson, isCancelled, sendJson } from './api.js';
import { announce, definitionList, h, replace, replaceIfChanged, statusBadge, table } from './dom.js';
import { formatInterval, renderText } from './text.js';
import { confirmAction, heading, isPermanentError, poll, renderError, tableUrl } from './ui.js';

/**
 * @typedef {{ name: string, state: string, lag_ms: number, error: string | null }} Status
 * @typedef {Status & { mode: string, warning: string | null, node: string | null }} TableStatus
 * @typedef {Status & { from: string[], paused: boolean, tables: TableStatus[] }} Replication
 */

const POLL_INTERVAL_MS = 2000;

const COLUMNS = [
  { title: 'Table' },
  { title: 'Mode' },
  { title: 'State' },
  { title: 'Lag' },
  { title: 'Node' },
];

/** @param {Status} status */
function stateBadge({ state, error }) {
  if (state === 'failed') return statusBadge('bad', state);
  if (state === 'paused') return statusBadge('warn', state);
  if (error) return statusBadge('warn', `${state}, retrying`);
  return statusBadge(state === 'following' ? 'good' : 'idle', state);
}

/**
 * Formats a lag coarsely, so that polling rarely redraws a healthy replication.
 * @param {Status} status
 */
const formatLag = ({ lag_ms: ms }) => (ms < 1000 ? 'under 1 s' : formatInterval(ms));

/**
 * Renders each distinct error or warning once, with the tables that it affects.
 * @param {TableStatus[]} tables
 * @param {'error' | 'warning'} kind
 */
function renderMessages(tables, kind) {
  const messages = new Set(tables.flatMap((status) => status[kind] ?? []));
  return [...messages].map((message) => {
    const names = tables.filter((status) => status[kind] === message).map(({ name }) => name);
    return h(
      'div',
      { class: kind === 'error' ? 'problem' : 'problem info' },
      h('p', { class: 'title' }, statusBadge(kind === 'error' ? 'bad' : 'warn', names.join(', '))),
      h('p', { class: 'detail' }, renderText(message)),
    );
  });
}

/**
 * @param {Replication} replication
 * @param {() => Promise<unknown>} refresh
 */
function pauseButton({ name, paused }, refresh) {
  const verb = paused ? 'Resume' : 'Pause';
  const consequence = paused
    ? 'This cluster applies the changes that it has missed.'
    : 'This cluster stops pulling changes. The replication fails if the pause is longer than a table’s retention period.';
  const onclick = () =>
    confirmAction({
      title: `${verb} ${name}?`,
      content: [h('p', {}, consequence)],
      submitLabel: verb,
      errorTitle: `Failed to ${verb.toLowerCase()} the replication`,
      async action(signal) {
        const path = `v1/replications/${encodeURIComponent(name)}`;
        await sendJson('PATCH', path, { paused: !paused }, signal);
        announce(`${verb}d ${name}.`);
        await refresh();
      },
    });
  return h('button', { id: `pause-${name}`, 'aria-label': `${verb} ${name}`, onclick }, `${verb}…`);
}

/**
 * @param {Replication} replication
 * @param {() => Promise<unknown>} refresh
 */
function renderReplication(replication, refresh) {
  const { name, from, tables } = replication;
  const facts = definitionList([
    ['State', stateBadge(replication)],
    ['Lag', formatLag(replication)],
    ['Source', renderText(from.join(', '))],
  ]);
  const rows = tables.map((status) => [
    h('a', { id: `table-${name}/${status.name}`, href: tableUrl(status.name) }, status.name),
    status.mode,
    stateBadge(status),
    formatLag(status),
    status.node ?? '–',
  ]);
  return h(
    'section',
    { 'aria-label': name },
    h('h2', {}, name),
    h('div', { class: 'apart' }, facts, pauseButton(replication, refresh)),
    ...renderMessages(tables, 'error'),
    ...renderMessages(tables, 'warning'),
    rows.length > 0 ? table(`Tables of ${name}`, COLUMNS, rows) : h('p', {}, 'All tables were promoted.'),
    tables.some(({ mode }) => mode === 'standby') &&
      h(
        'p',
        { class: 'muted' },
        'Standby tables are read-only until you run ',
        h('code', {}, `kinfold replication promote ${name}`),
        '.',
      ),
  );
}

/** @param {import('./ui.js').View} view */
export function showReplication({ main, signal }) {
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  replace(main, heading('Replication'), container);
  /** @returns {Promise<boolean>} whether to keep polling */
  async function refresh() {
    try {
      /** @type {{ replications: Replication[] }} */
      const { replications } = await fetchJson('v1/replications', { signal });
      const summary =
        replications.length > 0
          ? 'This cluster pulls these tables from other clusters.'
          : 'This cluster pulls no tables from other clusters. Start with “kinfold replication add”.';
      const sections = replications.map((replication) => renderReplication(replication, refresh));
      replaceIfChanged(container, h('p', {}, summary), ...sections);
      return true;
    } catch (error) {
      if (isCancelled(error)) return false;
      replaceIfChanged(container, renderError(error, 'Failed to load replications'));
      return !isPermanentError(error);
    }
  }
  void poll(signal, POLL_INTERVAL_MS, refresh);
}

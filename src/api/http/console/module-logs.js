/**
 * A module's recent failures and messages from all nodes.
 */
import { fetchJson, isCancelled } from './api.js';
import { h, replace, statusBadge, table } from './dom.js';
import { digest, renderText, renderTime } from './text.js';
import { renderError, renderMissingNodes, section } from './ui.js';

/**
 * @typedef {{ at: string, node: string, digest: string, kind: string, item: string,
 *   text: string }} LogEntry
 * @typedef {{ entries: LogEntry[], unreachable_nodes: string[] }} ModuleLog
 */

const COLUMNS = [
  { title: 'Time' },
  { title: 'Node' },
  { title: 'Version' },
  { title: 'Kind' },
  { title: 'Item' },
  { title: 'Message', wide: true },
];

/** @param {ModuleLog} log */
function renderLog(log) {
  const rows = log.entries.map((entry) => [
    renderTime(entry.at, { distance: false }),
    entry.node,
    digest(entry.digest),
    entry.kind === 'failure' ? statusBadge('bad', entry.kind) : entry.kind,
    renderText(entry.item.replace('/v1/tables/', '').replace('/items/', '/')),
    renderText(entry.text, { lines: true }),
  ]);
  return [
    ...renderMissingNodes(log, 'its log entries are missing'),
    rows.length > 0
      ? table('Logs', COLUMNS, rows.reverse(), { class: 'module-log' })
      : h('p', { class: 'muted' }, 'No recent log entries.'),
  ];
}

/**
 * Creates the log section. It does not poll, because each request queries every node.
 * @param {string} name
 * @param {AbortSignal} signal
 */
export function logSection(name, signal) {
  const content = h('div');
  const load = async () => {
    try {
      /** @type {ModuleLog} */
      const log = await fetchJson(`v1/reconcilers/${encodeURIComponent(name)}/logs`, { signal });
      replace(content, ...renderLog(log));
    } catch (error) {
      if (!isCancelled(error)) replace(content, renderError(error, 'Failed to load the logs'));
    }
  };
  void load();
  const refresh = h('p', {}, h('button', { onclick: load }, 'Refresh logs'));
  return section('Logs from all nodes', refresh, content);
}

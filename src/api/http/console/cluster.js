/**
 * The Cluster page: node status, rebalancing progress and data placement.
 */
import { fetchJson, isCancelled, hasDotSegment, nodes } from './api.js';
import { announce, field, h, replaceIfChanged, replace, statusBadge, table } from './dom.js';
import { renderJobs } from './jobs.js';
import { renderNodeHealth } from './metrics.js';
import { drawRing, partitionCounts, swatch } from './ring.js';
import { pluralize, formatDuration, renderKey, formatNumber, encodeKey } from './text.js';
import {
  routeUrl,
  runOrShowError,
  renderError,
  heading,
  isPermanentError,
  itemUrl,
  poll,
  section,
} from './ui.js';

/** @typedef {import('./types.js').Cluster} Cluster */
/** @typedef {import('./types.js').Member} Member */
/** @typedef {import('./types.js').Ring} Ring */
/** @typedef {import('./types.js').Placement} Placement */
/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** The polling interval. Nodes exchange their status about once a second. */
const POLL_MS = 2_000;
/** Clock offsets above this are flagged, because they visibly skew write timestamps. */
const CLOCK_OFFSET_WARNING_US = 500_000;

/** @param {Member} member */
function renderMemberStatus({ up, status, disk }) {
  if (status === 'removed') return statusBadge('idle', 'removed');
  if (!up) return statusBadge('bad', 'down');
  if (disk === 'full') return statusBadge('bad', `${status}, disk full`);
  if (disk === 'read_errors') return statusBadge('bad', `${status}, read errors`);
  return status === 'up' ? statusBadge('good', 'up') : statusBadge('warn', status);
}

/** @param {Member} member */
function renderClockOffset({ clock_offset_us: offset }) {
  if (offset === null || offset === undefined) return '–';
  // Offsets below 10 ms are measurement noise.
  if (Math.abs(offset) < 10_000) return 'in sync';
  const text = `${offset > 0 ? '+' : ''}${formatDuration(offset)}`;
  return Math.abs(offset) > CLOCK_OFFSET_WARNING_US ? statusBadge('warn', text) : text;
}

/**
 * Summarizes the cluster's health as a severity and a few sentences.
 * @param {Cluster} cluster
 */
function summarizeCluster(cluster) {
  const members = cluster.members.filter(({ status }) => status !== 'removed');
  const down = members.filter(({ up }) => !up);
  const hints = members.reduce((sum, { hints: count = 0 }) => sum + count, 0);
  const isRebalancing =
    cluster.layout_read < cluster.layout_version || cluster.transfers.length > 0;
  const names = down.map(({ node }) => node).join(', ');
  const sentences = [];
  if (members.length === 1) sentences.push('The only node is up.');
  else if (down.length === 0) sentences.push(`All ${formatNumber(members.length)} nodes are up.`);
  else
    sentences.push(
      `${names} ${down.length === 1 ? 'is' : 'are'} down; ${members.length - down.length} of ${members.length} nodes are up.`,
    );
  if (hints > 0) {
    sentences.push(
      `${pluralize(hints, 'write')} ${hints === 1 ? 'is' : 'are'} waiting for hinted handoff.`,
    );
  }
  if (cluster.under_replicated > 0) {
    sentences.push(
      `${pluralize(cluster.under_replicated, 'partition')} on this node ${cluster.under_replicated === 1 ? 'is' : 'are'} under-replicated.`,
    );
  }
  for (const warning of cluster.warnings ?? []) sentences.push(`Warning: ${warning}.`);
  for (const { node, count, differences } of cluster.config_drift ?? []) {
    const [example] = differences.map(
      (it) => `${it.key} is ${it.file} in the file, but ${it.cluster} in the cluster`,
    );
    sentences.push(`The config file of ${node} has ${pluralize(count, 'difference')}: ${example}.`);
  }
  sentences.push(isRebalancing ? 'Rebalancing is in progress.' : 'No rebalancing in progress.');
  // The API returns lower-case clauses, as the CLI prints them. Turn each into a sentence.
  const strictWarnings = cluster.strict?.says ?? [];
  sentences.push(
    ...strictWarnings.map((clause) => `${clause.charAt(0).toUpperCase()}${clause.slice(1)}.`),
  );
  const isDegraded = cluster.warnings || isRebalancing || hints > 0 || strictWarnings.length > 0;
  const severity = down.length > 0 ? 'bad' : isDegraded ? 'warn' : 'good';
  return { severity: /** @type {'good' | 'warn' | 'bad'} */ (severity), text: sentences.join(' ') };
}

/** @param {Cluster} cluster */
function membersTable(cluster) {
  const hasZones = new Set(cluster.members.map(({ zone }) => zone)).size > 1;
  const hasWeights = new Set(cluster.members.map(({ weight }) => Number(weight))).size > 1;
  const columns = [
    { title: 'Node' },
    { title: 'Status' },
    { title: 'Address' },
    ...(hasZones ? [{ title: 'Zone' }] : []),
    ...(hasWeights ? [{ title: 'Weight', number: true }] : []),
    { title: 'Partitions', number: true },
    { title: 'Pending hints', number: true },
    { title: 'Clock offset', number: true },
    { title: 'Release', number: true },
    { title: 'Authentication' },
  ];
  const authLabels = { off: 'off', warn: 'warn only', enforce: 'required' };
  const rows = cluster.members.map((member) => [
    member.node,
    renderMemberStatus(member),
    member.node === cluster.node || member.status === 'removed'
      ? h(
          'span',
          {},
          member.address,
          member.node === cluster.node && h('span', { class: 'muted' }, ' (this node)'),
        )
      : h(
          'a',
          {
            id: `console-of-${member.node}`,
            href: `${location.protocol}//${member.address}/console#/cluster`,
            'aria-label': `${member.address}, console of node ${member.node}`,
          },
          member.address,
        ),
    ...(hasZones ? [member.zone] : []),
    ...(hasWeights ? [member.weight] : []),
    formatNumber(member.partitions ?? 0),
    formatNumber(member.hints ?? 0),
    renderClockOffset(member),
    member.release ?? '–',
    authLabels[/** @type {keyof typeof authLabels} */ (member.access ?? 'off')] ?? member.access,
  ]);
  return table('Nodes', columns, rows);
}

/** @param {Cluster} cluster */
function renderRebalancing(cluster) {
  if (cluster.transfers.length === 0 && cluster.strays === 0) return null;
  const bars = cluster.transfers.map(({ from, to, partitions_done: done, partitions }) =>
    h(
      'li',
      {},
      `${from} → ${to} `,
      h('progress', { max: partitions, value: done, 'aria-label': `From ${from} to ${to}` }),
      ` ${formatNumber(done)} of ${pluralize(partitions, 'partition')}`,
    ),
  );
  return section(
    'Rebalancing',
    bars.length > 0 && h('ul', { class: 'plain' }, ...bars),
    cluster.strays > 0 &&
      h(
        'p',
        {},
        `Moving ${pluralize(cluster.strays, 'misplaced item')} from this node to ${cluster.strays === 1 ? 'its' : 'their'} primaries.`,
      ),
  );
}

/**
 * Shows the hash ring, each node's partition counts and a form to locate an item.
 * @param {View} view
 * @param {Element} container
 */
async function showRing(view, container) {
  const { signal } = view;
  const [ring, { tables }] = await Promise.all([
    /** @type {Promise<Ring>} */ (fetchJson('v1/cluster/ring', { signal })),
    /** @type {Promise<{ tables: Table[] }>} */ (fetchJson('v1/tables', { signal })),
  ]);
  /** @type {{ partition: number | null, selected: string | null }} */
  const selection = { partition: null, selected: null };
  const drawing = h('div', { class: 'drawing' });
  const partitionTable = h('div');
  const result = h('div', { 'aria-live': 'polite' });

  const draw = () => {
    replace(drawing, drawRing(ring, selection));
    const rows = partitionCounts(ring).map(({ node, first, all }) => [
      h(
        'button',
        {
          id: `pick-${node}`,
          class: 'pick',
          'aria-pressed': String(selection.selected === node),
          onclick: () => {
            selection.selected = selection.selected === node ? null : node;
            draw();
          },
        },
        swatch(ring, node),
        node,
      ),
      formatNumber(first),
      formatNumber(all),
    ]);
    const columns = [
      { title: 'Node' },
      { title: 'As first primary', number: true },
      { title: 'Total partitions', number: true },
    ];
    replace(partitionTable, table('Partitions per node', columns, rows));
  };

  const names = tables.map(({ name }) => h('option', { value: name }, name));
  const tableInput = h('select', { id: 'ring-table' }, ...names);
  const keyInput = h('input', { id: 'ring-key', autocomplete: 'off', spellcheck: 'false' });
  const locate = async (/** @type {string} */ name, /** @type {string} */ partitionKey) => {
    if (hasDotSegment([partitionKey])) {
      replace(
        result,
        h('p', {}, 'Browsers cannot use this key in a URL. Use “kinfold ring” instead.'),
      );
      return;
    }
    /** @type {Placement} */
    const placement = await fetchJson(
      `v1/cluster/ring/${encodeURIComponent(name)}/${partitionKey}`,
      { signal },
    );
    selection.partition = placement.partition;
    draw();
    const rows = placement.preference_list.map(({ node, up, primary }, rank) => [
      h('span', {}, swatch(ring, node), node),
      primary ? `primary ${rank + 1}` : 'fallback',
      up ? statusBadge('good', 'up') : statusBadge('bad', 'down'),
    ]);
    replace(
      result,
      h(
        'p',
        {},
        h('a', { href: itemUrl(name, [partitionKey]) }, renderKey(partitionKey)),
        ` is in partition ${formatNumber(placement.partition)}, with this preference list:`,
      ),
      table('Preference list', [{ title: 'Node' }, { title: 'Role' }, { title: 'Status' }], rows),
    );
  };
  const submit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const partitionKey = encodeKey(keyInput.value);
    history.pushState(
      null,
      '',
      routeUrl(['cluster'], { table: tableInput.value, key: partitionKey }),
    );
    void runOrShowError(result, 'Failed to locate the item', () =>
      locate(tableInput.value, partitionKey),
    );
  };
  draw();
  // The ring is redrawn after rebalancing. Preserve the user's form input.
  const [oldTable, oldKey] = container.querySelectorAll('select, input');
  const previousInput = oldTable instanceof HTMLSelectElement &&
    oldKey instanceof HTMLInputElement && { table: oldTable.value, key: oldKey.value };
  const title = h('h3', {}, 'Locate an item');
  const form = h(
    'form',
    { class: 'line', onsubmit: submit },
    field('Table', tableInput),
    field('Partition key', keyInput),
    h('button', { type: 'submit' }, 'Locate'),
  );
  replace(
    container,
    h('div', { class: 'beside' }, drawing, h('div', {}, partitionTable, title, form, result)),
  );

  if (previousInput) {
    tableInput.value = previousInput.table;
    keyInput.value = previousInput.key;
  }
  const name = view.query.get('table');
  const partitionKey = view.query.get('key');
  if (name && partitionKey) {
    tableInput.value = name;
    keyInput.value = renderKey(partitionKey).textContent ?? '';
    await runOrShowError(result, 'Failed to locate the item', () => locate(name, partitionKey));
  }
}

/** @param {View} view */
export function showCluster(view) {
  const { main, signal } = view;
  const status = h('div', { class: 'lead' }, 'Loading…');
  const members = h('div');
  const jobs = h('div');
  const healthPanel = h('div');
  const ring = h('div');
  const ringSection = section(
    'Hash ring',
    h(
      'p',
      { class: 'muted' },
      'The hash of a key determines its partition. The outer track shows each partition’s first primary, and the inner tracks show its other replicas. Select a node to highlight its partitions.',
    ),
    ring,
  );
  ringSection.hidden = true;
  replace(main, heading('Cluster'), status, members, jobs, ringSection, healthPanel);
  let layout = -1;
  let isLoadingPanels = false;
  const loadPanels = async (/** @type {Cluster} */ cluster) => {
    isLoadingPanels = true;
    if (cluster.layout_read !== layout) {
      layout = cluster.layout_read;
      await runOrShowError(ring, 'Failed to load the hash ring', () => showRing(view, ring));
    }
    await runOrShowError(healthPanel, 'Failed to load metrics', async () => {
      replaceIfChanged(healthPanel, await renderNodeHealth(cluster.node, signal));
    });
    await runOrShowError(jobs, 'Failed to load the background jobs', async () => {
      replaceIfChanged(jobs, await renderJobs(signal));
    });
    isLoadingPanels = false;
  };

  void poll(signal, POLL_MS, async () => {
    /** @type {Cluster} */
    let cluster;
    try {
      cluster = await fetchJson('v1/cluster', { signal });
    } catch (error) {
      // Show the error once, and mark the data already on the page as stale.
      if (!isCancelled(error) && !main.classList.contains('stale')) {
        replace(status, renderError(error, 'Failed to load the cluster status'));
        main.classList.add('stale');
      }
      return !isPermanentError(error);
    }
    main.classList.remove('stale');
    ringSection.hidden = false;
    nodes.own = cluster.node;
    nodes.members = cluster.members;
    const { severity, text } = summarizeCluster(cluster);
    replaceIfChanged(status, statusBadge(severity, text));
    announce(text);
    replaceIfChanged(members, membersTable(cluster), renderRebalancing(cluster));
    // A slow panel must not delay the next check of the status.
    if (!isLoadingPanels) void loadPanels(cluster);
    return true;
  });
}

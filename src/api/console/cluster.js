/**
 * The Cluster page: node status, rebalancing progress and data placement.
 */
import { ask, isCancelled, isOutOfReach, nodes } from './api.js';
import { announce, field, h, refresh, replace, state, table } from './dom.js';
import { health } from './metrics.js';
import { drawRing, shares, swatch } from './ring.js';
import { counted, duration, key, number, segment } from './text.js';
import { address, attempt, failure, heading, isFinal, itemAddress, repeat, section } from './ui.js';

/** @typedef {import('./types.js').Cluster} Cluster */
/** @typedef {import('./types.js').Member} Member */
/** @typedef {import('./types.js').Ring} Ring */
/** @typedef {import('./types.js').Place} Place */
/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** The polling interval. Nodes exchange their status about once a second. */
const POLL_MS = 2_000;
/** Clock offsets above this are flagged, because they visibly skew write timestamps. */
const WORRYING_CLOCK_US = 500_000;

/** @param {Member} member */
function stateOf({ up, status }) {
  if (status === 'removed') return state('idle', 'removed');
  if (!up) return state('bad', 'down');
  return status === 'up' ? state('good', 'up') : state('warn', status);
}

/** @param {Member} member */
function clockOf({ clock_offset_us: offset }) {
  if (offset === null || offset === undefined) return '–';
  // Offsets below 10 ms are measurement noise.
  if (Math.abs(offset) < 10_000) return 'in sync';
  const text = `${offset > 0 ? '+' : ''}${duration(offset)}`;
  return Math.abs(offset) > WORRYING_CLOCK_US ? state('warn', text) : text;
}

/**
 * Summarizes the cluster's health as a severity and a few sentences.
 * @param {Cluster} cluster
 */
function summary(cluster) {
  const members = cluster.members.filter(({ status }) => status !== 'removed');
  const down = members.filter(({ up }) => !up);
  const hints = members.reduce((sum, { hints: held = 0 }) => sum + held, 0);
  const isMoving = cluster.layout_read < cluster.layout_version || cluster.transfers.length > 0;
  const names = down.map(({ node }) => node).join(', ');
  const words = [];
  if (members.length === 1) words.push('The only node is up.');
  else if (down.length === 0) words.push(`All ${number(members.length)} nodes are up.`);
  else
    words.push(
      `${names} ${down.length === 1 ? 'is' : 'are'} down; ${members.length - down.length} of ${members.length} nodes are up.`,
    );
  if (hints > 0) {
    words.push(
      `${counted(hints, 'write')} ${hints === 1 ? 'is' : 'are'} waiting for hinted handoff.`,
    );
  }
  if (cluster.under_replicated > 0) {
    words.push(
      `${counted(cluster.under_replicated, 'partition')} on this node ${cluster.under_replicated === 1 ? 'is' : 'are'} under-replicated.`,
    );
  }
  words.push(isMoving ? 'Rebalancing is in progress.' : 'No rebalancing in progress.');
  // The API returns lower-case clauses, as the CLI prints them. Turn each into a sentence.
  const strict = cluster.strict?.says ?? [];
  words.push(...strict.map((said) => `${said.charAt(0).toUpperCase()}${said.slice(1)}.`));
  const isPoor = isMoving || hints > 0 || strict.length > 0;
  const mood = down.length > 0 ? 'bad' : isPoor ? 'warn' : 'good';
  return { mood: /** @type {'good' | 'warn' | 'bad'} */ (mood), text: words.join(' ') };
}

/** @param {Cluster} cluster */
function membersTable(cluster) {
  const hasZones = new Set(cluster.members.map(({ zone }) => zone)).size > 1;
  const hasWeights = new Set(cluster.members.map(({ weight }) => weight)).size > 1;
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
  const open = { off: 'off', warn: 'warn only', enforce: 'required' };
  const rows = cluster.members.map((member) => [
    member.node,
    stateOf(member),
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
    number(member.partitions ?? 0),
    number(member.hints ?? 0),
    clockOf(member),
    member.release ?? '–',
    open[/** @type {keyof typeof open} */ (member.access ?? 'off')] ?? member.access,
  ]);
  return table('Nodes', columns, rows);
}

/** @param {Cluster} cluster */
function movement(cluster) {
  if (cluster.transfers.length === 0 && cluster.strays === 0) return null;
  const bars = cluster.transfers.map(({ from, to, partitions_done: done, partitions }) =>
    h(
      'li',
      {},
      `${from} → ${to} `,
      h('progress', { max: partitions, value: done, 'aria-label': `From ${from} to ${to}` }),
      ` ${number(done)} of ${counted(partitions, 'partition')}`,
    ),
  );
  return section(
    'Rebalancing',
    bars.length > 0 && h('ul', { class: 'plain' }, ...bars),
    cluster.strays > 0 &&
      h(
        'p',
        {},
        `Moving ${counted(cluster.strays, 'misplaced item')} from this node to ${cluster.strays === 1 ? 'its' : 'their'} primaries.`,
      ),
  );
}

/**
 * Shows the hash ring, each node's partition counts and a form to locate an item.
 * @param {View} view
 * @param {Element} place
 */
async function showRing(view, place) {
  const { signal } = view;
  const [ring, { tables }] = await Promise.all([
    /** @type {Promise<Ring>} */ (ask('v1/cluster/ring', { signal })),
    /** @type {Promise<{ tables: Table[] }>} */ (ask('v1/tables', { signal })),
  ]);
  /** @type {{ partition: number | null, picked: string | null }} */
  const pointed = { partition: null, picked: null };
  const drawing = h('div', { class: 'drawing' });
  const owners = h('div');
  const found = h('div', { 'aria-live': 'polite' });

  const draw = () => {
    replace(drawing, drawRing(ring, pointed));
    const rows = shares(ring).map(({ node, first, all }) => [
      h(
        'button',
        {
          id: `pick-${node}`,
          class: 'pick',
          'aria-pressed': String(pointed.picked === node),
          onclick: () => {
            pointed.picked = pointed.picked === node ? null : node;
            draw();
          },
        },
        swatch(ring, node),
        node,
      ),
      number(first),
      number(all),
    ]);
    const columns = [
      { title: 'Node' },
      { title: 'As first primary', number: true },
      { title: 'Total partitions', number: true },
    ];
    replace(owners, table('Partitions per node', columns, rows));
  };

  const names = tables.map(({ name }) => h('option', { value: name }, name));
  const tableInput = h('select', { id: 'ring-table' }, ...names);
  const keyInput = h('input', { id: 'ring-key', autocomplete: 'off', spellcheck: 'false' });
  const locate = async (/** @type {string} */ name, /** @type {string} */ wanted) => {
    if (isOutOfReach([wanted])) {
      replace(found, h('p', {}, 'Browsers cannot use this key in a URL. Use “kinfold ring” instead.'));
      return;
    }
    /** @type {Place} */
    const at = await ask(`v1/cluster/ring/${encodeURIComponent(name)}/${wanted}`, { signal });
    pointed.partition = at.partition;
    draw();
    const rows = at.preference_list.map(({ node, up, primary }, rank) => [
      h('span', {}, swatch(ring, node), node),
      primary ? `primary ${rank + 1}` : 'fallback',
      up ? state('good', 'up') : state('bad', 'down'),
    ]);
    replace(
      found,
      h(
        'p',
        {},
        h('a', { href: itemAddress(name, [wanted]) }, key(wanted)),
        ` is in partition ${number(at.partition)}, with this preference list:`,
      ),
      table('Preference list', [{ title: 'Node' }, { title: 'Role' }, { title: 'Status' }], rows),
    );
  };
  const submit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const wanted = segment(keyInput.value);
    history.pushState(null, '', address(['cluster'], { table: tableInput.value, key: wanted }));
    void attempt(found, 'Failed to locate the item', () => locate(tableInput.value, wanted));
  };
  draw();
  // The ring is redrawn after rebalancing. Preserve the user's form input.
  const [oldTable, oldKey] = place.querySelectorAll('select, input');
  const typed = oldTable instanceof HTMLSelectElement &&
    oldKey instanceof HTMLInputElement && { table: oldTable.value, key: oldKey.value };
  const title = h('h3', {}, 'Locate an item');
  const form = h(
    'form',
    { class: 'line', onsubmit: submit },
    field('Table', tableInput),
    field('Partition key', keyInput),
    h('button', { type: 'submit' }, 'Locate'),
  );
  replace(place, h('div', { class: 'beside' }, drawing, h('div', {}, owners, title, form, found)));

  if (typed) {
    tableInput.value = typed.table;
    keyInput.value = typed.key;
  }
  const name = view.query.get('table');
  const wanted = view.query.get('key');
  if (name && wanted) {
    tableInput.value = name;
    keyInput.value = key(wanted).textContent ?? '';
    await attempt(found, 'Failed to locate the item', () => locate(name, wanted));
  }
}

/** @param {View} view */
export function showCluster(view) {
  const { main, signal } = view;
  const status = h('div', { class: 'lead' }, 'Loading…');
  const members = h('div');
  const work = h('div');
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
  replace(main, heading('Cluster'), status, members, ringSection, work);
  let layout = -1;

  void repeat(signal, POLL_MS, async () => {
    /** @type {Cluster} */
    let cluster;
    try {
      cluster = await ask('v1/cluster', { signal });
    } catch (error) {
      // Show the error once, and mark the data already on the page as stale.
      if (!isCancelled(error) && !main.classList.contains('stale')) {
        replace(status, failure(error, 'Failed to load the cluster status'));
        main.classList.add('stale');
      }
      return !isFinal(error);
    }
    main.classList.remove('stale');
    ringSection.hidden = false;
    nodes.own = cluster.node;
    nodes.members = cluster.members;
    const { mood, text } = summary(cluster);
    refresh(status, state(mood, text));
    announce(text);
    refresh(members, membersTable(cluster), movement(cluster));
    if (cluster.layout_read !== layout) {
      layout = cluster.layout_read;
      await attempt(ring, 'Failed to load the hash ring', () => showRing(view, ring));
    }
    await attempt(work, 'Failed to load metrics', async () => {
      refresh(work, await health(cluster.node, signal));
    });
    return true;
  });
}

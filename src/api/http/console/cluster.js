/**
 * The cluster as this node sees it: who is up, what moves, and what lies where.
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

/** How often the cluster is asked: nodes tell each other how they are about once a second. */
const POLL_MS = 2_000;
/** A clock that is further from the others shows in the times of writes, in microseconds. */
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
  // Finer than this it never stands still.
  if (Math.abs(offset) < 10_000) return 'in step';
  const text = `${offset > 0 ? '+' : ''}${duration(offset)}`;
  return Math.abs(offset) > WORRYING_CLOCK_US ? state('warn', text) : text;
}

/**
 * How the cluster is, in a sentence or three.
 * @param {Cluster} cluster
 */
function summary(cluster) {
  const members = cluster.members.filter(({ status }) => status !== 'removed');
  const down = members.filter(({ up }) => !up);
  const hints = members.reduce((sum, { hints: held = 0 }) => sum + held, 0);
  const isMoving = cluster.layout_read < cluster.layout_version || cluster.transfers.length > 0;
  const names = down.map(({ node }) => node).join(', ');
  const words = [];
  if (members.length === 1) words.push('The one node is up.');
  else if (down.length === 0) words.push(`All ${number(members.length)} nodes are up.`);
  else
    words.push(
      `${names} ${down.length === 1 ? 'is' : 'are'} down; ${members.length - down.length} of ${members.length} nodes are up.`,
    );
  if (hints > 0) {
    words.push(
      `${counted(hints, 'write')} ${hints === 1 ? 'waits' : 'wait'} for nodes that were away.`,
    );
  }
  if (cluster.under_replicated > 0) {
    words.push(
      `${counted(cluster.under_replicated, 'partition')} of this node ${cluster.under_replicated === 1 ? 'has' : 'have'} too few copies.`,
    );
  }
  words.push(isMoving ? 'Data is moving.' : 'No data is moving.');
  // Each is a clause of its own, as the command line shows it.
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
    { title: 'State' },
    { title: 'Address' },
    ...(hasZones ? [{ title: 'Zone' }] : []),
    ...(hasWeights ? [{ title: 'Weight', number: true }] : []),
    { title: 'Partitions', number: true },
    { title: 'Hints held', number: true },
    { title: 'Clock', number: true },
    { title: 'Release', number: true },
    { title: 'Without a key' },
  ];
  const open = { off: 'all is allowed', warn: 'allowed, counted', enforce: 'refused' };
  const rows = cluster.members.map((member) => [
    member.node,
    stateOf(member),
    member.node === cluster.node || member.status === 'removed'
      ? h(
          'span',
          {},
          member.address,
          member.node === cluster.node && h('span', { class: 'muted' }, ' this page'),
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
    'What moves',
    bars.length > 0 && h('ul', { class: 'plain' }, ...bars),
    cluster.strays > 0 &&
      h(
        'p',
        {},
        `${counted(cluster.strays, 'item')} of this node ${cluster.strays === 1 ? 'is' : 'are'} on the way to ${cluster.strays === 1 ? 'its' : 'their'} owners.`,
      ),
  );
}

/**
 * The ring, who owns how much of it, and a search for an item.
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
      { title: 'Asked first', number: true },
      { title: 'Owned', number: true },
    ];
    replace(owners, table('Partitions of each node', columns, rows));
  };

  const names = tables.map(({ name }) => h('option', { value: name }, name));
  const tableInput = h('select', { id: 'ring-table' }, ...names);
  const keyInput = h('input', { id: 'ring-key', autocomplete: 'off', spellcheck: 'false' });
  const locate = async (/** @type {string} */ name, /** @type {string} */ wanted) => {
    if (isOutOfReach([wanted])) {
      replace(found, h('p', {}, 'Browsers cannot ask for this key. “kinfold ring” can.'));
      return;
    }
    /** @type {Place} */
    const at = await ask(`v1/cluster/ring/${encodeURIComponent(name)}/${wanted}`, { signal });
    pointed.partition = at.partition;
    draw();
    const rows = at.preference_list.map(({ node, up, primary }, rank) => [
      h('span', {}, swatch(ring, node), node),
      primary ? `owner ${rank + 1}` : 'stand-in',
      up ? state('good', 'up') : state('bad', 'down'),
    ]);
    replace(
      found,
      h(
        'p',
        {},
        h('a', { href: itemAddress(name, [wanted]) }, key(wanted)),
        ` lies in partition ${number(at.partition)}, and is asked for in this order:`,
      ),
      table('Nodes of this item', [{ title: 'Node' }, { title: 'Part' }, { title: 'State' }], rows),
    );
  };
  const submit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const wanted = segment(keyInput.value);
    history.pushState(null, '', address(['cluster'], { table: tableInput.value, key: wanted }));
    void attempt(found, 'The item was not located', () => locate(tableInput.value, wanted));
  };
  draw();
  // The ring is drawn anew when data has moved: what somebody is typing stays.
  const [oldTable, oldKey] = place.querySelectorAll('select, input');
  const typed = oldTable instanceof HTMLSelectElement &&
    oldKey instanceof HTMLInputElement && { table: oldTable.value, key: oldKey.value };
  const title = h('h3', {}, 'Where is an item?');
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
    await attempt(found, 'The item was not located', () => locate(name, wanted));
  }
}

/** @param {View} view */
export function showCluster(view) {
  const { main, signal } = view;
  const status = h('div', { class: 'lead' }, 'Asking the node…');
  const members = h('div');
  const work = h('div');
  const ring = h('div');
  const ringSection = section(
    'The ring',
    h(
      'p',
      { class: 'muted' },
      'A key’s hash chooses its partition. The outer track is the node that is asked first, the inner ones have the copies. Choose a node to see its share.',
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
      // It is told once, and what was seen before may not hold any more.
      if (!isCancelled(error) && !main.classList.contains('stale')) {
        replace(status, failure(error, 'The cluster’s state is not known'));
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
      await attempt(ring, 'The ring was not read', () => showRing(view, ring));
    }
    await attempt(work, 'The metrics were not read', async () => {
      refresh(work, await health(cluster.node, signal));
    });
    return true;
  });
}

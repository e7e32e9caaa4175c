/**
 * The ring, drawn: each partition is a place on the circle, and its owners are the tracks, the
 * preferred one outside.
 */
import { h, svg } from './dom.js';
import { counted, number } from './text.js';

/** @typedef {import('./types.js').Ring} Ring */

/** How many nodes have a colour of their own: more cannot be told apart. */
const COLOURS = 8;
/** How many places are drawn at most: finer ones are thinner than a pixel. */
const MAX_PLACES = 1024;
/** How many owners of a partition are drawn: the others have no room. */
const MAX_TRACKS = 5;
const SIZE = 320;
const OUTER = 150;
const INNER = 78;

/**
 * @param {number} turn from 0 to 1, from the top clockwise
 * @param {number} radius
 */
function point(turn, radius) {
  const angle = turn * 2 * Math.PI;
  const x = SIZE / 2 + radius * Math.sin(angle);
  const y = SIZE / 2 - radius * Math.cos(angle);
  return `${x.toFixed(2)} ${y.toFixed(2)}`;
}

/**
 * A piece of a track.
 * @param {number} from
 * @param {number} to
 * @param {number} outer
 * @param {number} inner
 */
function arc(from, to, outer, inner) {
  // A whole circle has no beginning, and would not be drawn.
  const end = Math.min(to, from + 0.9999);
  const large = end - from > 0.5 ? 1 : 0;
  return [
    `M${point(from, outer)}`,
    `A${outer} ${outer} 0 ${large} 1 ${point(end, outer)}`,
    `L${point(end, inner)}`,
    `A${inner} ${inner} 0 ${large} 0 ${point(from, inner)}Z`,
  ].join('');
}

/**
 * The colour of a node: by its name, so that it is the same whichever node is asked.
 * @param {Ring} ring
 * @param {string | undefined} name
 */
function colour(ring, name) {
  const place = ring.nodes
    .map(({ node }) => node)
    .sort()
    .indexOf(name ?? '');
  return place >= 0 && place < COLOURS ? `n${place}` : 'n-other';
}

/**
 * For each node the pieces that it has on a track.
 * @param {Ring} ring
 * @param {number} track
 */
function pieces(ring, track) {
  const places = Math.min(ring.owners.length, MAX_PLACES);
  const step = ring.owners.length / places;
  /** @type {Map<number, [number, number][]>} */
  const found = new Map();
  let begun = 0;
  /** @param {number} place */
  const owner = (place) => ring.owners[Math.floor(place * step)]?.[track];
  for (let place = 1; place <= places; place += 1) {
    if (place < places && owner(place) === owner(begun)) continue;
    const node = owner(begun);
    if (node !== undefined) {
      const pieces = found.get(node) ?? [];
      pieces.push([begun / places, place / places]);
      found.set(node, pieces);
    }
    begun = place;
  }
  return found;
}

/**
 * @param {Ring} ring
 * @param {{ partition?: number | null, picked?: string | null }} [options] what to point at: a
 *   partition, and the node whose pieces stand out
 */
export function drawRing(ring, { partition = null, picked = null } = {}) {
  const tracks = Math.min(Math.max(0, ...ring.owners.map((owners) => owners.length)), MAX_TRACKS);
  const width = (OUTER - INNER) / Math.max(tracks, 1);
  const words = `The ring of ${counted(ring.partitions, 'partition')} and their owners. The table beside it says the same.`;
  const drawing = svg('svg', {
    viewBox: `0 0 ${SIZE} ${SIZE}`,
    role: 'img',
    'aria-label': words,
    class: picked === null ? 'ring' : 'ring has-pick',
  });
  for (let track = 0; track < tracks; track += 1) {
    const outer = OUTER - track * width;
    for (const [node, parts] of pieces(ring, track)) {
      const d = parts.map(([from, to]) => arc(from, to, outer, outer - width + 2)).join('');
      const name = ring.nodes[node]?.node;
      const more = picked !== null && name === picked ? ' picked' : '';
      drawing.append(svg('path', { d, class: colour(ring, name) + more }));
    }
  }
  const middle = { x: SIZE / 2, 'text-anchor': 'middle' };
  if (partition === null) {
    drawing.append(
      svg('text', { ...middle, y: SIZE / 2 + 4, class: 'large' }, number(ring.partitions)),
      svg('text', { ...middle, y: SIZE / 2 + 22 }, 'partitions'),
    );
  } else {
    const turn = (partition + 0.5) / ring.partitions;
    const d = `M${point(turn, INNER - 16)}L${point(turn, OUTER + 8)}`;
    drawing.append(
      svg('path', { d, class: 'needle' }),
      svg('text', { ...middle, y: SIZE / 2 + 4, class: 'large' }, number(partition)),
      svg('text', { ...middle, y: SIZE / 2 + 22 }, `of ${number(ring.partitions)}`),
    );
  }
  return drawing;
}

/**
 * How many partitions each node owns, and for how many it is asked first.
 * @param {Ring} ring
 */
export function shares(ring) {
  const counts = ring.nodes.map(({ node }) => ({ node, first: 0, all: 0 }));
  for (const owners of ring.owners) {
    owners.forEach((node, rank) => {
      const count = counts[node];
      if (!count) return;
      count.all += 1;
      if (rank === 0) count.first += 1;
    });
  }
  return counts.sort((one, other) => (one.node < other.node ? -1 : 1));
}

/**
 * The colour that a node has on the ring.
 * @param {Ring} ring
 * @param {string} name
 */
export function swatch(ring, name) {
  return h('span', { class: `swatch ${colour(ring, name)}`, 'aria-hidden': 'true' });
}

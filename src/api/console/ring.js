/**
 * Draws the hash ring. Each partition is a sector with one concentric track per replica. The
 * outermost track is the first primary.
 */
import { h, svg } from './dom.js';
import { counted, number } from './text.js';

/** @typedef {import('./types.js').Ring} Ring */

/** The number of distinguishable node colours. Additional nodes are grey. */
const COLOURS = 8;
/** The maximum number of sectors. With more, each would be narrower than a pixel. */
const MAX_PLACES = 1024;
/** The maximum number of replicas per partition that fit in the drawing. */
const MAX_TRACKS = 5;
const SIZE = 320;
const OUTER = 150;
const INNER = 78;

/**
 * @param {number} turn the fraction of a full circle, clockwise from the top
 * @param {number} radius
 */
function point(turn, radius) {
  const angle = turn * 2 * Math.PI;
  const x = SIZE / 2 + radius * Math.sin(angle);
  const y = SIZE / 2 - radius * Math.cos(angle);
  return `${x.toFixed(2)} ${y.toFixed(2)}`;
}

/**
 * Returns the SVG path for one arc of a track.
 * @param {number} from
 * @param {number} to
 * @param {number} outer
 * @param {number} inner
 */
function arc(from, to, outer, inner) {
  // SVG omits an arc whose endpoints coincide, so stop just short of a full circle.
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
 * Returns a node's colour class. Assigning colours in name order keeps them the same on all nodes.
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
 * Returns each node's arcs on a track, joining adjacent partitions.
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
 * @param {{ partition?: number | null, picked?: string | null }} [options] the partition to mark
 *   and the node to highlight
 */
export function drawRing(ring, { partition = null, picked = null } = {}) {
  const tracks = Math.min(Math.max(0, ...ring.owners.map((owners) => owners.length)), MAX_TRACKS);
  const width = (OUTER - INNER) / Math.max(tracks, 1);
  const words = `Hash ring with ${counted(ring.partitions, 'partition')}. The adjacent table lists the partitions per node.`;
  const drawing = svg('svg', {
    viewBox: `0 0 ${SIZE} ${SIZE}`,
    role: 'img',
    'aria-label': words,
    class: picked === null ? 'ring' : 'ring has-selection',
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
 * Counts each node's partitions, in total and as first primary.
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
 * Renders a legend swatch in the node's colour.
 * @param {Ring} ring
 * @param {string} name
 */
export function swatch(ring, name) {
  return h('span', { class: `swatch ${colour(ring, name)}`, 'aria-hidden': 'true' });
}

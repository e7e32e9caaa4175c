/**
 * Draws the hash ring. Each partition is a sector with one concentric track per replica. The
 * outermost track is the first primary.
 */
import { h, svg } from './dom.js';
import { pluralize, formatNumber } from './text.js';

/** @typedef {import('./types.js').Ring} Ring */

/** The number of distinguishable node colours. Additional nodes are grey. */
const COLOUR_COUNT = 8;
/** The maximum number of sectors. With more, each would be narrower than a pixel. */
const MAX_SECTORS = 1024;
/** The maximum number of replicas per partition that fit in the drawing. */
const MAX_TRACKS = 5;
const SIZE = 320;
const OUTER_RADIUS = 150;
const INNER_RADIUS = 78;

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
  const index = ring.nodes
    .map(({ node }) => node)
    .sort()
    .indexOf(name ?? '');
  return index >= 0 && index < COLOUR_COUNT ? `n${index}` : 'n-other';
}

/**
 * Returns each node's arcs on a track, joining adjacent partitions.
 * @param {Ring} ring
 * @param {number} track
 */
function arcsByNode(ring, track) {
  const sectorCount = Math.min(ring.owners.length, MAX_SECTORS);
  const step = ring.owners.length / sectorCount;
  /** @type {Map<number, [number, number][]>} */
  const result = new Map();
  let arcStart = 0;
  /** @param {number} index */
  const primaryAt = (index) => ring.owners[Math.floor(index * step)]?.[track];
  for (let index = 1; index <= sectorCount; index += 1) {
    if (index < sectorCount && primaryAt(index) === primaryAt(arcStart)) continue;
    const node = primaryAt(arcStart);
    if (node !== undefined) {
      const arcs = result.get(node) ?? [];
      arcs.push([arcStart / sectorCount, index / sectorCount]);
      result.set(node, arcs);
    }
    arcStart = index;
  }
  return result;
}

/**
 * @param {Ring} ring
 * @param {{ partition?: number | null, selected?: string | null }} [options] the partition to mark
 *   and the node to highlight
 */
export function drawRing(ring, { partition = null, selected = null } = {}) {
  const tracks = Math.min(Math.max(0, ...ring.owners.map((owners) => owners.length)), MAX_TRACKS);
  const width = (OUTER_RADIUS - INNER_RADIUS) / Math.max(tracks, 1);
  const label = `Hash ring with ${pluralize(ring.partitions, 'partition')}. The adjacent table lists the partitions per node.`;
  const drawing = svg('svg', {
    viewBox: `0 0 ${SIZE} ${SIZE}`,
    role: 'img',
    'aria-label': label,
    class: selected === null ? 'ring' : 'ring has-selection',
  });
  for (let track = 0; track < tracks; track += 1) {
    const outer = OUTER_RADIUS - track * width;
    for (const [node, parts] of arcsByNode(ring, track)) {
      const d = parts.map(([from, to]) => arc(from, to, outer, outer - width + 2)).join('');
      const name = ring.nodes[node]?.node;
      const selectedClass = selected !== null && name === selected ? ' selected' : '';
      drawing.append(svg('path', { d, class: colour(ring, name) + selectedClass }));
    }
  }
  const middle = { x: SIZE / 2, 'text-anchor': 'middle' };
  if (partition === null) {
    drawing.append(
      svg('text', { ...middle, y: SIZE / 2 + 4, class: 'large' }, formatNumber(ring.partitions)),
      svg('text', { ...middle, y: SIZE / 2 + 22 }, 'partitions'),
    );
  } else {
    const turn = (partition + 0.5) / ring.partitions;
    const d = `M${point(turn, INNER_RADIUS - 16)}L${point(turn, OUTER_RADIUS + 8)}`;
    drawing.append(
      svg('path', { d, class: 'needle' }),
      svg('text', { ...middle, y: SIZE / 2 + 4, class: 'large' }, formatNumber(partition)),
      svg('text', { ...middle, y: SIZE / 2 + 22 }, `of ${formatNumber(ring.partitions)}`),
    );
  }
  return drawing;
}

/**
 * Counts each node's partitions, in total and as first primary.
 * @param {Ring} ring
 */
export function partitionCounts(ring) {
  const counts = ring.nodes.map(({ node }) => ({ node, first: 0, all: 0 }));
  for (const owners of ring.owners) {
    owners.forEach((node, rank) => {
      const count = counts[node];
      if (!count) return;
      count.all += 1;
      if (rank === 0) count.first += 1;
    });
  }
  return counts.sort((left, right) => (left.node < right.node ? -1 : 1));
}

/**
 * Renders a legend swatch in the node's colour.
 * @param {Ring} ring
 * @param {string} name
 */
export function swatch(ring, name) {
  return h('span', { class: `swatch ${colour(ring, name)}`, 'aria-hidden': 'true' });
}

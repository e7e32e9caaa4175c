/**
 * A dry run: what clients get now, and what they would get with another module.
 */
import { lines, pathOf, Problem } from './api.js';
import { drawCase, fromText } from './counterexample.js';
import { announce, facts, h, replace, state, table } from './dom.js';
import { bytes, counted, digest, duration, number, plain, time } from './text.js';
import { section } from './ui.js';
import { valueInJson } from './value.js';

/** @typedef {import('./types.js').DryRun} DryRun */
/** @typedef {import('./types.js').Example} Example */
/** @typedef {import('./types.js').Got} Got */
/** @typedef {import('./types.js').Laws} Laws */

/**
 * Runs it, and tells how far it is.
 * @param {string} name of the table
 * @param {Blob | { reconciler: string }} candidate
 * @param {{ limit: number, signal: AbortSignal, place: Element }} options
 * @returns {Promise<DryRun>}
 */
export async function run(name, candidate, { limit, signal, place }) {
  const isFile = candidate instanceof Blob;
  const words = h('p', {}, 'Sending the module…');
  const bar = h('progress', { 'aria-label': 'Dry run' });
  replace(place, words, bar);
  const path = `${pathOf(name)}/dry-run${isFile ? `?limit=${limit}` : ''}`;
  const answer = lines(path, {
    method: 'POST',
    headers: { 'Content-Type': isFile ? 'application/wasm' : 'application/json' },
    body: isFile ? candidate : JSON.stringify({ ...candidate, limit }),
    signal,
  });
  let stage = '';
  for await (const line of answer) {
    if (line.event === 'report') return line.report;
    if (line.event === 'error') throw new Problem(line.problem.status, line.problem);
    if (stage !== line.stage) {
      stage = line.stage;
      announce(stage === 'laws' ? 'Checking the laws' : 'Folding what is stored');
    }
    bar.max = line.partitions;
    bar.value = line.partitions_done;
    words.textContent =
      stage === 'laws'
        ? 'Looking for a case that breaks a law…'
        : `Folding: ${counted(line.items, 'item')} read, ${number(line.tried)} tried…`;
  }
  throw new Problem(0, { code: 'unreachable', detail: 'The dry run ended without a report.' });
}

/**
 * What the law check said.
 * @param {Laws} laws
 */
export function lawsOf(laws) {
  const moods = /** @type {{ [verdict: string]: 'good' | 'warn' | 'bad' }} */ ({
    'built in': 'good',
    'no counterexample': 'good',
    unlawful: 'bad',
  });
  const texts = /** @type {{ [verdict: string]: string }} */ ({
    'built in': 'built in',
    unlawful: `breaks a law: it is not ${laws.law}`,
  });
  return state(moods[laws.verdict] ?? 'warn', texts[laws.verdict] ?? laws.text);
}

/** @param {Laws} laws */
function lawSection(laws) {
  const text = laws.counterexample;
  const found = text ? fromText(text) : null;
  return section(
    'Is it lawful?',
    h('div', { class: 'lead' }, lawsOf(laws)),
    found && drawCase(found),
    text &&
      h(
        'details',
        { open: !found },
        h('summary', {}, 'The same as text'),
        h('pre', { class: 'value', tabindex: '0' }, plain(text, { lines: true })),
      ),
  );
}

/**
 * A value of which those lines are marked that the other one does not have.
 * @param {Got} got
 * @param {Got} other
 */
function marked(got, other) {
  const shown = valueInJson(got);
  const lines = (/** @type {Element} */ element) => (element.textContent ?? '').split('\n');
  /** @param {string} line */
  const bare = (line) => line.replace(/,$/u, '');
  if (other.outcome !== 'value' || shown.tagName !== 'PRE') return shown;
  const others = new Set(lines(valueInJson(other)).map(bare));
  const rows = lines(shown).flatMap((line, place) => [
    place > 0 && '\n',
    others.has(bare(line)) ? line : h('mark', {}, line),
  ]);
  replace(shown, ...rows);
  return shown;
}

/**
 * @param {Got} got
 * @param {Got} other
 */
function gets(got, other) {
  const words = /** @type {{ [outcome: string]: string }} */ ({
    deleted: 'nothing: the item is deleted',
    siblings: 'all versions, unfolded',
    unresolved: 'all versions: the module leaves it to the client',
    failed: 'all versions: the module failed',
  });
  return h(
    'div',
    {},
    got.outcome === 'value' ? marked(got, other) : h('p', {}, words[got.outcome] ?? got.outcome),
    got.cut && h('p', { class: 'muted' }, `The beginning of ${bytes(got.size_bytes ?? 0)}.`),
    got.reason && h('p', { class: 'muted' }, plain(got.reason)),
  );
}

/** @param {Example} example */
function exampleOf(example) {
  const { path, key, sort_key: sort, present, candidate, siblings, sibling_count: count } = example;
  const keys = path.split('/items/')[1] ?? '';
  const name = path.split('/')[3] ?? '';
  const versions = siblings.map((one) =>
    h(
      'li',
      {},
      h(
        'p',
        { class: 'muted' },
        one.node && `through ${one.node} `,
        time(one.written_at, { precise: true }),
      ),
      one.deleted ? h('p', {}, 'deleted') : valueInJson(one),
    ),
  );
  return h(
    'li',
    { class: 'example' },
    h(
      'h4',
      {},
      h(
        'a',
        { href: `#/tables/${name}/items/${keys}` },
        plain(sort === undefined ? key : `${key} / ${sort}`),
      ),
    ),
    h(
      'div',
      { class: 'compare' },
      h('div', {}, h('h5', {}, 'Clients get now'), gets(present, candidate)),
      h('div', {}, h('h5', {}, 'They would get'), gets(candidate, present)),
    ),
    h(
      'details',
      {},
      h('summary', {}, `From ${counted(count, 'version')}`),
      h('ol', { class: 'plain' }, ...versions),
    ),
  );
}

/**
 * @param {string} title
 * @param {number} count
 * @param {Example[] | undefined} examples
 */
function examplesOf(title, count, examples = []) {
  if (examples.length === 0) return null;
  const shown = examples.length < count ? `, ${examples.length} of them shown` : '';
  return h(
    'div',
    {},
    h('h3', {}, `${title}: ${number(count)}${shown}`),
    h('ul', { class: 'plain' }, ...examples.map(exampleOf)),
  );
}

/** @param {DryRun} report */
function verdict(report) {
  const { sibling_sets: sets, states, different, failed, unresolved, unreadable } = report;
  const tried = sets + states;
  if (tried === 0)
    return state('idle', 'No item has several versions now, so there was nothing to fold.');
  if (different + failed + unresolved + unreadable === 0) {
    return state('good', `All ${counted(tried, 'item')} that were tried stay as they are.`);
  }
  const parts = [
    different > 0 && `${number(different)} would change`,
    failed > 0 && `${number(failed)} would fail`,
    unresolved > 0 && `${number(unresolved)} would be left to clients`,
    unreadable > 0 && `${number(unreadable)} could not be read`,
  ];
  const bad = failed + unreadable > 0;
  return state(
    bad ? 'bad' : 'warn',
    `Of ${counted(tried, 'item')} tried, ${parts.filter(Boolean).join(', ')}.`,
  );
}

/** @param {DryRun} report */
function costs({ costs }) {
  if (!costs) return null;
  /** @type {import('./dom.js').Child[][]} */
  const rows = [];
  for (const [title, cost] of /** @type {const} */ ([
    ['Now', costs.present],
    ['Would be', costs.candidate],
  ])) {
    if (!cost || cost.calls === 0) continue;
    rows.push([
      title,
      number(cost.fuel.p50),
      number(cost.fuel.max),
      duration(cost.time_us.p50),
      duration(cost.time_us.max),
    ]);
  }
  const titles = ['Fuel, median', 'most', 'Time, median', 'most'];
  const columns = [{ title: 'Module' }, ...titles.map((title) => ({ title, number: true }))];
  return (
    rows.length > 0 &&
    h('div', {}, h('h3', {}, 'What a fold costs'), table('What a fold costs', columns, rows))
  );
}

/**
 * What a change would do to items that clients read now, as the node found out before it.
 * @param {Problem} problem
 */
export function harmOf(problem) {
  const trials = /** @type {DryRun[]} */ (problem.document.trials ?? []);
  return trials.map((report) =>
    h(
      'section',
      { 'aria-label': `What would change in ${report.table}` },
      examplesOf('Could not be read', report.unreadable, report.unreadable_examples),
      examplesOf('Would fail', report.failed, report.failed_examples),
      examplesOf('Would be left to clients', report.unresolved, report.unresolved_examples),
      examplesOf('Would change', report.different, report.differences),
    ),
  );
}

/**
 * The whole report.
 * @param {DryRun} report
 */
export function reportOf(report) {
  const { candidate, present, items, complete, stopped, notes = [], printed = [] } = report;
  return [
    lawSection(candidate.laws),
    section(
      `What would change in ${report.table}`,
      h('div', { class: 'lead' }, verdict(report)),
      h(
        'p',
        { class: 'muted' },
        `${counted(items, 'item')} read${complete ? ', all there are' : stopped === 'time' ? ', until the time was over' : ', up to the limit'}. Nothing was changed.`,
      ),
      ...notes.map((note) => h('p', { class: 'muted' }, plain(note))),
      examplesOf('Would change', report.different, report.differences),
      examplesOf('Would fail', report.failed, report.failed_examples),
      examplesOf('Would be left to clients', report.unresolved, report.unresolved_examples),
      examplesOf('Could not be read', report.unreadable, report.unreadable_examples),
      printed.length > 0 &&
        h(
          'div',
          {},
          h('h3', {}, 'What the module printed'),
          h(
            'ul',
            { class: 'plain' },
            ...printed.map(({ key, text }) =>
              h('li', {}, h('h4', {}, plain(key)), h('pre', { class: 'value' }, plain(text, { lines: true }))),
            ),
          ),
        ),
      costs(report),
      facts([
        [
          'Tried',
          h(
            'span',
            {},
            digest(candidate.digest),
            ` ${candidate.kind}, ${bytes(candidate.size_bytes)}`,
          ),
        ],
        ['What it says of itself', candidate.summary && plain(candidate.summary)],
        [
          'Now',
          present
            ? h('span', {}, `${present.name} `, digest(present.digest))
            : 'no module: clients get all versions',
        ],
      ]),
    ),
  ];
}

/**
 * Dry runs, which compare a table's current read results with those of a candidate module.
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
 * Performs a dry run, shows its progress and returns the report.
 * @param {string} name the table name
 * @param {Blob | { reconciler: string }} candidate
 * @param {{ limit: number, signal: AbortSignal, place: Element }} options
 * @returns {Promise<DryRun>}
 */
export async function run(name, candidate, { limit, signal, place }) {
  const isFile = candidate instanceof Blob;
  const words = h('p', {}, 'Uploading the module…');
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
      announce(stage === 'laws' ? 'Checking the merge laws' : 'Merging stored items');
    }
    bar.max = line.partitions;
    bar.value = line.partitions_done;
    words.textContent =
      stage === 'laws'
        ? 'Checking the merge laws…'
        : `Merging: ${counted(line.items, 'item')} read, ${number(line.tried)} tested…`;
  }
  throw new Problem(0, { code: 'unreachable', detail: 'The dry run ended without a report.' });
}

/**
 * Renders the result of the law check as a status badge.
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
    unlawful: `failed: not ${laws.law}`,
  });
  return state(moods[laws.verdict] ?? 'warn', texts[laws.verdict] ?? laws.text);
}

/** @param {Laws} laws */
function lawSection(laws) {
  const text = laws.counterexample;
  const found = text ? fromText(text) : null;
  return section(
    'Law check',
    h('div', { class: 'lead' }, lawsOf(laws)),
    found && drawCase(found),
    text &&
      h(
        'details',
        { open: !found },
        h('summary', {}, 'Show as text'),
        h('pre', { class: 'value', tabindex: '0' }, plain(text, { lines: true })),
      ),
  );
}

/**
 * Renders a read result, highlighting the lines that do not occur in `other`.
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
    deleted: 'No value (deleted)',
    siblings: 'All siblings (not merged)',
    unresolved: 'All siblings (the module left the conflict unresolved)',
    failed: 'All siblings (the module failed)',
  });
  return h(
    'div',
    {},
    got.outcome === 'value' ? marked(got, other) : h('p', {}, words[got.outcome] ?? got.outcome),
    got.cut && h('p', { class: 'muted' }, `Truncated. The full value is ${bytes(got.size_bytes ?? 0)}.`),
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
        one.node && `via ${one.node} `,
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
      h('div', {}, h('h5', {}, 'Current result'), gets(present, candidate)),
      h('div', {}, h('h5', {}, 'New result'), gets(candidate, present)),
    ),
    h(
      'details',
      {},
      h('summary', {}, `Input: ${counted(count, 'sibling')}`),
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
  const shown = examples.length < count ? ` (${examples.length} shown)` : '';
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
    return state('idle', 'No item has siblings, so there was nothing to merge.');
  if (different + failed + unresolved + unreadable === 0) {
    return state('good', `${counted(tried, 'item')} tested: no differences.`);
  }
  const parts = [
    different > 0 && `${number(different)} would change`,
    failed > 0 && `${number(failed)} would fail`,
    unresolved > 0 && `${number(unresolved)} would be unresolved`,
    unreadable > 0 && `${number(unreadable)} could not be read`,
  ];
  const bad = failed + unreadable > 0;
  return state(
    bad ? 'bad' : 'warn',
    `${counted(tried, 'item')} tested: ${parts.filter(Boolean).join(', ')}.`,
  );
}

/** @param {DryRun} report */
function renderCosts({ costs }) {
  if (!costs) return null;
  /** @type {import('./dom.js').Child[][]} */
  const rows = [];
  for (const [title, cost] of /** @type {const} */ ([
    ['Current', costs.present],
    ['Candidate', costs.candidate],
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
  const titles = ['Median fuel', 'Max fuel', 'Median time', 'Max time'];
  const columns = [{ title: 'Module' }, ...titles.map((title) => ({ title, number: true }))];
  return (
    rows.length > 0 &&
    h('div', {}, h('h3', {}, 'Cost per merge'), table('Cost per merge', columns, rows))
  );
}

/**
 * Renders the dry run reports in a `needs_confirm` error, which show the affected items.
 * @param {Problem} problem
 */
export function harmOf(problem) {
  const trials = /** @type {DryRun[]} */ (problem.document.trials ?? []);
  return trials.map((report) =>
    h(
      'section',
      { 'aria-label': `Impact on ${report.table}` },
      examplesOf('Unreadable', report.unreadable, report.unreadable_examples),
      examplesOf('Would fail', report.failed, report.failed_examples),
      examplesOf('Would be unresolved', report.unresolved, report.unresolved_examples),
      examplesOf('Would change', report.different, report.differences),
    ),
  );
}

/**
 * Renders a complete dry run report.
 * @param {DryRun} report
 */
export function reportOf(report) {
  const { candidate, present, items, complete, stopped, notes = [], printed = [] } = report;
  return [
    lawSection(candidate.laws),
    section(
      `Impact on ${report.table}`,
      h('div', { class: 'lead' }, verdict(report)),
      h(
        'p',
        { class: 'muted' },
        `${counted(items, 'item')} read (${complete ? 'entire table' : stopped === 'time' ? 'time limit reached' : 'item limit reached'}). Nothing was changed.`,
      ),
      ...notes.map((note) => h('p', { class: 'muted' }, plain(note))),
      examplesOf('Would change', report.different, report.differences),
      examplesOf('Would fail', report.failed, report.failed_examples),
      examplesOf('Would be unresolved', report.unresolved, report.unresolved_examples),
      examplesOf('Unreadable', report.unreadable, report.unreadable_examples),
      printed.length > 0 &&
        h(
          'div',
          {},
          h('h3', {}, 'Module output'),
          h(
            'ul',
            { class: 'plain' },
            ...printed.map(({ key, text }) =>
              h('li', {}, h('h4', {}, plain(key)), h('pre', { class: 'value' }, plain(text, { lines: true }))),
            ),
          ),
        ),
      renderCosts(report),
      facts([
        [
          'Candidate module',
          h(
            'span',
            {},
            digest(candidate.digest),
            ` ${candidate.kind}, ${bytes(candidate.size_bytes)}`,
          ),
        ],
        ['Description', candidate.summary && plain(candidate.summary)],
        [
          'Current module',
          present
            ? h('span', {}, `${present.name} `, digest(present.digest))
            : 'none (reads return all siblings)',
        ],
      ]),
    ),
  ];
}

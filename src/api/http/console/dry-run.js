/**
 * Dry runs, which compare a table's current read results with those of a candidate module.
 */
import { streamJsonLines, apiPath, Problem } from './api.js';
import { renderViolation, parseViolation } from './counterexample.js';
import { announce, definitionList, h, replace, statusBadge, table } from './dom.js';
import {
  formatBytes,
  pluralize,
  digest,
  formatDuration,
  formatNumber,
  renderText,
  renderTime,
} from './text.js';
import { section } from './ui.js';
import { renderEmbeddedValue } from './value.js';

/** @typedef {import('./types.js').DryRun} DryRun */
/** @typedef {import('./types.js').Example} Example */
/** @typedef {import('./types.js').ReadResult} ReadResult */
/** @typedef {import('./types.js').Laws} Laws */

/**
 * Performs a dry run, shows its progress and returns the report.
 * @param {string} name the table name
 * @param {Blob | { reconciler: string }} candidate
 * @param {{ limit: number, signal: AbortSignal, container: Element }} options
 * @returns {Promise<DryRun>}
 */
export async function runDryRun(name, candidate, { limit, signal, container }) {
  const isFile = candidate instanceof Blob;
  const message = h('p', {}, 'Uploading the module…');
  const bar = h('progress', { 'aria-label': 'Dry run' });
  replace(container, message, bar);
  const path = `${apiPath(name)}/dry-run${isFile ? `?limit=${limit}` : ''}`;
  const events = streamJsonLines(path, {
    method: 'POST',
    headers: { 'Content-Type': isFile ? 'application/wasm' : 'application/json' },
    body: isFile ? candidate : JSON.stringify({ ...candidate, limit }),
    signal,
  });
  let stage = '';
  for await (const line of events) {
    if (line.event === 'report') return line.report;
    if (line.event === 'error') throw new Problem(line.problem.status, line.problem);
    if (stage !== line.stage) {
      stage = line.stage;
      announce(stage === 'laws' ? 'Checking the merge laws' : 'Merging stored items');
    }
    bar.max = line.partitions;
    bar.value = line.partitions_done;
    message.textContent =
      stage === 'laws'
        ? 'Checking the merge laws…'
        : `Merging: ${pluralize(line.items, 'item')} read, ${formatNumber(line.tried)} tested…`;
  }
  throw new Problem(0, { code: 'unreachable', detail: 'The dry run ended without a report.' });
}

/**
 * Renders the result of the law check as a status badge.
 * @param {Laws} laws
 */
export function renderLawStatus(laws) {
  const severities = /** @type {{ [verdict: string]: 'good' | 'warn' | 'bad' }} */ ({
    'built in': 'good',
    'no counterexample': laws.cut_short ? 'warn' : 'good',
    unlawful: 'bad',
  });
  const texts = /** @type {{ [verdict: string]: string }} */ ({
    'built in': 'built in',
    unlawful: `failed: not ${laws.law}`,
  });
  return statusBadge(severities[laws.verdict] ?? 'warn', texts[laws.verdict] ?? laws.text);
}

/** @param {Laws} laws */
function lawSection(laws) {
  const text = laws.counterexample;
  const violation = text ? parseViolation(text) : null;
  return section(
    'Law check',
    h('div', { class: 'lead' }, renderLawStatus(laws)),
    violation && renderViolation(violation),
    text &&
      h(
        'details',
        { open: !violation },
        h('summary', {}, 'Show as text'),
        h('pre', { class: 'value', tabindex: '0' }, renderText(text, { lines: true })),
      ),
  );
}

/**
 * Renders a read result, highlighting the lines that do not occur in `other`.
 * @param {ReadResult} result
 * @param {ReadResult} other
 */
function highlightChangedLines(result, other) {
  const rendered = renderEmbeddedValue(result);
  const lines = (/** @type {Element} */ element) => (element.textContent ?? '').split('\n');
  /** @param {string} line */
  const stripComma = (line) => line.replace(/,$/u, '');
  if (other.outcome !== 'value' || rendered.tagName !== 'PRE') return rendered;
  const others = new Set(lines(renderEmbeddedValue(other)).map(stripComma));
  const rows = lines(rendered).flatMap((line, index) => [
    index > 0 && '\n',
    others.has(stripComma(line)) ? line : h('mark', {}, line),
  ]);
  replace(rendered, ...rows);
  return rendered;
}

/**
 * @param {ReadResult} result
 * @param {ReadResult} other
 */
function renderReadResult(result, other) {
  const labels = /** @type {{ [outcome: string]: string }} */ ({
    deleted: 'No value (deleted)',
    siblings: 'All siblings (not merged)',
    unresolved: 'All siblings (the module left the conflict unresolved)',
    failed: 'All siblings (the module failed)',
    rejected: 'The operation is rejected',
  });
  return h(
    'div',
    {},
    result.outcome === 'value'
      ? highlightChangedLines(result, other)
      : h('p', {}, labels[result.outcome] ?? result.outcome),
    result.cut &&
      h(
        'p',
        { class: 'muted' },
        `Truncated. The full value is ${formatBytes(result.size_bytes ?? 0)}.`,
      ),
    result.reason && h('p', { class: 'muted' }, renderText(result.reason)),
  );
}

/** @param {Example} example */
function renderExample(example) {
  const { path, key, sort_key: sort, present, candidate, siblings, sibling_count: count } = example;
  const keys = path.split('/items/')[1] ?? '';
  const name = path.split('/')[3] ?? '';
  const siblingRows = siblings.map((sibling) =>
    h(
      'li',
      {},
      h(
        'p',
        { class: 'muted' },
        sibling.node && `via ${sibling.node} `,
        renderTime(sibling.written_at, { precise: true }),
      ),
      sibling.deleted ? h('p', {}, 'deleted') : renderEmbeddedValue(sibling),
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
        renderText(sort === undefined ? key : `${key} / ${sort}`),
      ),
    ),
    example.operations &&
      h(
        'p',
        {},
        example.new_item ? 'Applied to a new item: ' : 'Applied to the stored state: ',
        renderText(example.operations.join(', ')),
      ),
    h(
      'div',
      { class: 'compare' },
      h('div', {}, h('h5', {}, 'Current result'), renderReadResult(present, candidate)),
      h('div', {}, h('h5', {}, 'New result'), renderReadResult(candidate, present)),
    ),
    h(
      'details',
      {},
      h('summary', {}, `Input: ${pluralize(count, 'sibling')}`),
      h('ol', { class: 'plain' }, ...siblingRows),
    ),
  );
}

/**
 * @param {string} title
 * @param {number} count
 * @param {Example[] | undefined} examples
 */
function renderExamples(title, count, examples = []) {
  if (examples.length === 0) return null;
  const suffix = examples.length < count ? ` (${examples.length} shown)` : '';
  return h(
    'div',
    {},
    h('h3', {}, `${title}: ${formatNumber(count)}${suffix}`),
    h('ul', { class: 'plain' }, ...examples.map(renderExample)),
  );
}

/** @param {DryRun} report */
function renderSummary(report) {
  const { sibling_sets: sets, states, different, failed, unresolved, unreadable } = report;
  const testedCount = sets + states;
  if (different + failed + unresolved + unreadable === 0) {
    if (report.rejection)
      return statusBadge('bad', `The deployment would stop: ${report.rejection}.`);
    if (testedCount === 0) return statusBadge('idle', 'There was no item to test.');
    return statusBadge('good', `${pluralize(testedCount, 'item')} tested: no differences.`);
  }
  const parts = [
    different > 0 && `${formatNumber(different)} would change`,
    failed > 0 && `${formatNumber(failed)} would fail`,
    unresolved > 0 && `${formatNumber(unresolved)} would be unresolved`,
    unreadable > 0 && `${formatNumber(unreadable)} could not be read`,
  ];
  const hasFailures = failed + unreadable > 0;
  return statusBadge(
    hasFailures ? 'bad' : 'warn',
    `${pluralize(testedCount, 'item')} tested: ${parts.filter(Boolean).join(', ')}.`,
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
      formatNumber(cost.fuel.p50),
      formatNumber(cost.fuel.max),
      formatDuration(cost.time_us.p50),
      formatDuration(cost.time_us.max),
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
export function renderImpact(problem) {
  const reports = /** @type {DryRun[]} */ (problem.document.trials ?? []);
  return reports.map((report) =>
    h(
      'section',
      { 'aria-label': `Impact on ${report.table}` },
      renderExamples('Unreadable', report.unreadable, report.unreadable_examples),
      renderExamples('Would fail', report.failed, report.failed_examples),
      renderExamples('Would be unresolved', report.unresolved, report.unresolved_examples),
      renderExamples('Would change', report.different, report.differences),
    ),
  );
}

/**
 * Warns if a change was applied although the module or some of the stored items were not tested, or
 * the module's imports were replaced.
 * @param {{ coverage?: { complete: boolean, text?: string }, warnings?: string[],
 *   laws?: { verdict: string, notes?: string[] }, stubbed_imports?: string[] }} response
 */
export function warnIfIncomplete({ coverage, warnings = [], laws, stubbed_imports: stubs }) {
  const notes = laws?.verdict === 'unchecked' ? (laws.notes ?? []) : [];
  if (coverage?.complete !== false && notes.length === 0 && !stubs) return;
  const paragraphs = ['Applied with a warning.', ...warnings, ...notes, coverage?.text];
  window.alert(paragraphs.filter(Boolean).join('\n\n'));
}

/**
 * Renders a complete dry run report.
 * @param {DryRun} report
 */
export function renderReport(report) {
  const { candidate, present, items, complete, stopped, notes = [], printed = [] } = report;
  return [
    lawSection(candidate.laws),
    section(
      `Impact on ${report.table}`,
      h('div', { class: 'lead' }, renderSummary(report)),
      h(
        'p',
        { class: 'muted' },
        `${pluralize(items, 'item')} read (${complete ? 'entire table' : stopped === 'time' ? 'time limit reached' : 'item limit reached'}). Nothing was changed.`,
      ),
      ...notes.map((note) => h('p', { class: 'muted' }, renderText(note))),
      renderExamples('Would change', report.different, report.differences),
      renderExamples('Would fail', report.failed, report.failed_examples),
      renderExamples('Would be unresolved', report.unresolved, report.unresolved_examples),
      renderExamples('Unreadable', report.unreadable, report.unreadable_examples),
      printed.length > 0 &&
        h(
          'div',
          {},
          h('h3', {}, 'Module output'),
          h(
            'ul',
            { class: 'plain' },
            ...printed.map(({ key, text }) =>
              h(
                'li',
                {},
                h('h4', {}, renderText(key)),
                h('pre', { class: 'value' }, renderText(text, { lines: true })),
              ),
            ),
          ),
        ),
      renderCosts(report),
      definitionList([
        [
          'Candidate module',
          h(
            'span',
            {},
            digest(candidate.digest),
            ` ${candidate.kind}, ${formatBytes(candidate.size_bytes)}`,
          ),
        ],
        ['Description', candidate.summary && renderText(candidate.summary)],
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

/**
 * The page for a single module: health, version history and rollback.
 */
import { fetchJson, isCancelled, sendJson } from './api.js';
import {
  announce,
  definitionList,
  h,
  replaceIfChanged,
  replace,
  statusBadge,
  table,
} from './dom.js';
import { renderImpact, renderLawStatus, warnIfIncomplete } from './dry-run.js';
import { logSection } from './module-logs.js';
import { formatBytes, pluralize, digest, formatNumber, renderText, renderTime } from './text.js';
import {
  routeUrl,
  confirmAction,
  renderError,
  heading,
  isPermanentError,
  poll,
  reloadView,
  section,
  tableUrl,
} from './ui.js';

/** @typedef {import('./types.js').Health} Health */
/** @typedef {import('./types.js').Module} Module */
/** @typedef {import('./ui.js').View} View */

/** The polling interval, short enough to notice a bad version and roll it back quickly. */
const POLL_MS = 3_000;

/**
 * Returns the module's failure count, excluding values that it rejected.
 *
 * @param {Health} health
 */
export function failureCount({ failures, refusals = 0 }) {
  return failures - refusals;
}

/** @param {import('./types.js').Violation} violation */
function renderViolation(violation) {
  const badge = violation.active
    ? statusBadge('bad', `Not ${violation.law}: merged values may be wrong`)
    : statusBadge('warn', `Not ${violation.law}, but no longer in use for this table`);
  return h(
    'div',
    {},
    h('div', { class: 'lead' }, badge),
    definitionList([
      ['Version', digest(violation.digest)],
      ['Table', renderText(violation.table)],
      ['Item', violation.item && renderText(violation.item)],
      ['Found', renderTime(violation.at)],
      ['Merges', formatNumber(violation.count)],
      [
        'Remedy',
        violation.active &&
          'Roll back, or push a fixed version. Then check the items that had conflicts.',
      ],
    ]),
    violation.text && h('pre', {}, violation.text),
  );
}

/** @param {Health} health */
function renderHealth(health) {
  const failures = failureCount(health);
  const { folds, refusals = 0, failing_items: items, spared, last_failure: last } = health;
  const rejected = refusals + (health.validator_rejections ?? 0);
  const regressed = health.regressed_items ?? 0;
  const badge = health.quarantined_since
    ? statusBadge('bad', 'Quarantined: calls to the module fail')
    : regressed > 0
      ? statusBadge('bad', `Rejects ${pluralize(regressed, 'item')} that another version accepts`)
      : failures > 0
        ? statusBadge('warn', 'Some calls have failed')
        : statusBadge('good', 'No failures');
  return h(
    'div',
    {},
    h('div', { class: 'lead' }, badge),
    definitionList([
      ['Merges', formatNumber(folds)],
      ['Failures', formatNumber(failures)],
      ['Rejected values', formatNumber(rejected)],
      ['Failing items', formatNumber(items)],
      ['Skipped calls', formatNumber(spared)],
      ['Last failure', last && h('span', {}, renderTime(last.at), ' ', renderText(last.error))],
      [
        'Last regression',
        health.last_regression &&
          h(
            'span',
            {},
            renderText(health.last_regression.item),
            ' ',
            renderText(health.last_regression.error),
          ),
      ],
    ]),
  );
}

/** @param {Module} module */
function versionsTable(module) {
  const columns = [
    { title: 'Version' },
    { title: 'Summary', wide: true },
    { title: 'Uploaded', number: true },
    { title: 'Size', number: true },
    { title: 'Law check', wide: true },
    { title: 'Status' },
  ];
  const rows = module.versions.map((version) => {
    const makeCurrent = () =>
      confirmAction({
        title: 'Roll back to this version?',
        content: [
          h(
            'p',
            {},
            digest(version.digest),
            ` will become the current version on all nodes. Affected tables: ${module.tables.join(', ') || 'none'}.`,
          ),
          h(
            'p',
            { class: 'muted' },
            'Merge results that have already been stored are not reverted.',
          ),
        ],
        submitLabel: 'Roll back',
        errorTitle: 'Failed to roll back',
        explain: renderImpact,
        action: async (signal, isConfirmed) => {
          const name = encodeURIComponent(module.name);
          const path = `v1/reconcilers/${name}/rollback${isConfirmed ? `?confirm=${name}` : ''}`;
          warnIfIncomplete(await sendJson('POST', path, { digest: version.digest }, signal));
          announce('Module rolled back.');
          reloadView();
        },
      });
    return [
      h('span', {}, renderText(version.version ?? ''), ' ', digest(version.digest)),
      renderText(version.summary ?? ''),
      version.uploaded_at ? renderTime(version.uploaded_at, { distance: false }) : 'built in',
      formatBytes(version.size_bytes),
      renderLawStatus(version.laws),
      version.current
        ? statusBadge('good', 'current')
        : h(
            'button',
            {
              'aria-label': `Roll back… (${version.digest.slice(7, 19)})`,
              onclick: makeCurrent,
            },
            'Roll back…',
          ),
    ];
  });
  return table('Versions', columns, rows);
}

/** @param {View} view */
export function showModule({ main, path, signal }) {
  const name = decodeURIComponent(path[1] ?? '');
  const overview = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const violations = h('div');
  const health = h('div');
  const versions = h('div');
  const logs = h('div');
  const problem = h('div');
  const breadcrumbs = h(
    'p',
    { class: 'crumbs' },
    h('a', { href: routeUrl(['modules']) }, 'Modules'),
    ' /',
  );
  replace(main, breadcrumbs, heading(renderText(name)), problem, overview, violations, health, versions, logs);
  let renderedFingerprint = '';
  void poll(signal, POLL_MS, async () => {
    try {
      /** @type {Module} */
      const module = await fetchJson(`v1/reconcilers/${encodeURIComponent(name)}`, { signal });
      replace(problem);
      if (logs.childElementCount === 0) replace(logs, logSection(name, signal));
      const links = module.tables.flatMap((tableName, index) => [
        index > 0 && ', ',
        h('a', { href: tableUrl(tableName) }, renderText(tableName)),
      ]);
      replaceIfChanged(
        overview,
        module.summary && h('p', {}, renderText(module.summary)),
        h(
          'p',
          {},
          ...(links.length > 0 ? ['Used by ', ...links, '.'] : ['Not used by any table.']),
        ),
        ...(module.migrations ?? []).map(({ table: tableName, state, items, failed }) =>
          h(
            'p',
            {},
            `Migration of ${tableName}: ${state}`,
            items !== null && ` (items: ${items}, failed: ${failed})`,
          ),
        ),
        module.kind !== 'validator' &&
          h(
            'p',
            {},
            h(
              'a',
              { href: routeUrl(['modules'], { module: name }) },
              'Start a dry run',
            ),
          ),
      );
      const found = module.violations ?? [];
      replaceIfChanged(
        violations,
        found.length > 0 ? section('Law violations', ...found.map(renderViolation)) : h('div'),
      );
      if (module.health)
        replaceIfChanged(health, section('Health on this node', renderHealth(module.health)));
      // These sections contain buttons, so re-render them only when the versions change.
      const fingerprint = JSON.stringify([
        module.digest,
        module.versions.map((version) => version.digest),
        module.history.length,
      ]);
      if (fingerprint === renderedFingerprint) return true;
      renderedFingerprint = fingerprint;
      const history = [...module.history]
        .reverse()
        .map(({ at, deed, digest: versionDigest, node }) => {
          const action = deed === 'rolled back' ? 'rolled back to' : deed;
          return h('li', {}, renderTime(at), ` ${action} `, digest(versionDigest), ` via ${node}`);
        });
      replace(
        versions,
        section('Versions', versionsTable(module)),
        history.length > 0 && section('History', h('ol', { class: 'plain' }, ...history)),
      );
    } catch (error) {
      if (!isCancelled(error) && problem.childElementCount === 0) {
        replace(overview);
        replace(problem, renderError(error, 'Failed to load the module'));
      }
      return !isPermanentError(error);
    }
    return true;
  });
}

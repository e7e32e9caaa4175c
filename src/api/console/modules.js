/**
 * The page for a single module: health, version history and rollback.
 */
import { ask, isCancelled, tell } from './api.js';
import { announce, facts, h, refresh, replace, state, table } from './dom.js';
import { harmOf, lawsOf } from './dry-run.js';
import { bytes, counted, digest, number, plain, time } from './text.js';
import {
  address,
  confirm,
  failure,
  heading,
  isFinal,
  repeat,
  section,
  tableAddress,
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
export function failuresOf({ failures, refusals = 0 }) {
  return failures - refusals;
}

/** @param {Health} health */
function healthOf(health) {
  const failures = failuresOf(health);
  const {
    folds,
    refusals = 0,
    failing_items: items,
    spared,
    last_failure: last,
  } = health;
  const regressed = health.regressed_items ?? 0;
  const mood = health.quarantined_since
    ? state('bad', 'Quarantined: reads return unmerged siblings')
    : regressed > 0
      ? state('bad', `Rejects ${counted(regressed, 'item')} that another version accepts`)
    : failures > 0
      ? state('warn', 'Some calls have failed')
      : state('good', 'No failures');
  return h(
    'div',
    {},
    h('div', { class: 'lead' }, mood),
    facts([
      ['Merges', number(folds)],
      ['Failures', number(failures)],
      ['Rejected values', number(refusals)],
      ['Failing items', number(items)],
      ['Skipped calls', number(spared)],
      ['Last failure', last && h('span', {}, time(last.at), ' ', plain(last.error))],
      [
        'Last regression',
        health.last_regression &&
          h('span', {}, plain(health.last_regression.item), ' ', plain(health.last_regression.error)),
      ],
    ]),
  );
}

/** @param {Module} module */
function versionsTable(module) {
  const columns = [
    { title: 'Version' },
    { title: 'Uploaded', number: true },
    { title: 'Size', number: true },
    { title: 'Law check', wide: true },
    { title: 'Status' },
  ];
  const rows = module.versions.map((one) => {
    const makeCurrent = () =>
      confirm({
        title: 'Roll back to this version?',
        words: [
          h(
            'p',
            {},
            digest(one.digest),
            ` will become the current version on all nodes. Affected tables: ${module.tables.join(', ') || 'none'}.`,
          ),
          h(
            'p',
            { class: 'muted' },
            'Merge results that have already been stored are not reverted.',
          ),
        ],
        verb: 'Roll back',
        what: 'Failed to roll back',
        explain: harmOf,
        act: async (signal, isConfirmed) => {
          const name = encodeURIComponent(module.name);
          const path = `v1/reconcilers/${name}/rollback${isConfirmed ? `?confirm=${name}` : ''}`;
          await tell('POST', path, { digest: one.digest }, signal);
          announce('Module rolled back.');
          window.dispatchEvent(new Event('hashchange'));
        },
      });
    return [
      digest(one.digest),
      one.uploaded_at ? time(one.uploaded_at, { distance: false }) : 'built in',
      bytes(one.size_bytes),
      lawsOf(one.laws),
      one.current
        ? state('good', 'current')
        : h(
            'button',
            {
              'aria-label': `Roll back… (${one.digest.slice(7, 19)})`,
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
  const about = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const health = h('div');
  const versions = h('div');
  const problem = h('div');
  const crumbs = h(
    'p',
    { class: 'crumbs' },
    h('a', { href: address(['playground']) }, 'Playground'),
    ' /',
  );
  replace(main, crumbs, heading(plain(name)), problem, about, health, versions);
  let seen = '';
  void repeat(signal, POLL_MS, async () => {
    try {
      /** @type {Module} */
      const module = await ask(`v1/reconcilers/${encodeURIComponent(name)}`, { signal });
      replace(problem);
      const links = module.tables.flatMap((one, place) => [
        place > 0 && ', ',
        h('a', { href: tableAddress(one) }, plain(one)),
      ]);
      refresh(
        about,
        module.summary && h('p', {}, plain(module.summary)),
        h('p', {}, ...(links.length > 0 ? ['Used by ', ...links, '.'] : ['Not used by any table.'])),
        h(
          'p',
          {},
          h(
            'a',
            { href: address(['playground'], { module: name, table: module.tables[0] }) },
            'Start a dry run',
          ),
        ),
      );
      if (module.health) refresh(health, section('Health on this node', healthOf(module.health)));
      // These sections contain buttons, so re-render them only when the versions change.
      const now = JSON.stringify([
        module.digest,
        module.versions.map((one) => one.digest),
        module.history.length,
      ]);
      if (now === seen) return true;
      seen = now;
      const history = [...module.history]
        .reverse()
        .map(({ at, deed: action, digest: which, node }) =>
          h('li', {}, time(at), ` ${action} `, digest(which), ` via ${node}`),
        );
      replace(
        versions,
        section('Versions', versionsTable(module)),
        history.length > 0 && section('History', h('ol', { class: 'plain' }, ...history)),
      );
    } catch (error) {
      if (!isCancelled(error) && problem.childElementCount === 0) {
        replace(about);
        replace(problem, failure(error, 'Failed to load the module'));
      }
      return !isFinal(error);
    }
    return true;
  });
}

/**
 * One module: how it fares, which versions there are, and the way back to an earlier one.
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

/** How often a module is looked at: soon enough to take a bad one back. */
const POLL_MS = 3_000;

/**
 * How often it failed. To refuse a value is no failure.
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
    ? state('bad', 'In quarantine: clients get all versions unfolded')
    : regressed > 0
      ? state('bad', `Refuses ${counted(regressed, 'item')} that another version takes`)
    : failures > 0
      ? state('warn', 'It has failed')
      : state('good', 'No failures');
  return h(
    'div',
    {},
    h('div', { class: 'lead' }, mood),
    facts([
      ['Folds', number(folds)],
      ['Failures', number(failures)],
      ['Values refused', number(refusals)],
      ['Items that wait', number(items)],
      ['Requests spared', number(spared)],
      ['Last failure', last && h('span', {}, time(last.at), ' ', plain(last.error))],
      [
        'Refused last of those',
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
    { title: 'Laws', wide: true },
    { title: 'State' },
  ];
  const rows = module.versions.map((one) => {
    const makeCurrent = () =>
      confirm({
        title: 'Make this version current?',
        words: [
          h(
            'p',
            {},
            digest(one.digest),
            ` folds ${module.tables.join(', ') || 'no table'} from then on, on all nodes.`,
          ),
          h(
            'p',
            { class: 'muted' },
            'What the present one folded before a write stays as it was stored.',
          ),
        ],
        verb: 'Make it current',
        what: 'The version was not changed',
        explain: harmOf,
        act: async (signal, isConfirmed) => {
          const name = encodeURIComponent(module.name);
          const path = `v1/reconcilers/${name}/rollback${isConfirmed ? `?confirm=${name}` : ''}`;
          await tell('POST', path, { digest: one.digest }, signal);
          announce('The earlier version is current.');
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
              'aria-label': `Roll back to this… (${one.digest.slice(7, 19)})`,
              onclick: makeCurrent,
            },
            'Roll back to this…',
          ),
    ];
  });
  return table('Versions', columns, rows);
}

/** @param {View} view */
export function showModule({ main, path, signal }) {
  const name = decodeURIComponent(path[1] ?? '');
  const about = h('div', {}, h('p', { class: 'muted' }, 'Reading the module…'));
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
        h('p', {}, ...(links.length > 0 ? ['Folds ', ...links, '.'] : ['No table uses it.'])),
        h(
          'p',
          {},
          h(
            'a',
            { href: address(['playground'], { module: name, table: module.tables[0] }) },
            'Try it on a table',
          ),
        ),
      );
      if (module.health) refresh(health, section('On this node', healthOf(module.health)));
      // These have buttons, and change only when somebody changes them.
      const now = JSON.stringify([
        module.digest,
        module.versions.map((one) => one.digest),
        module.history.length,
      ]);
      if (now === seen) return true;
      seen = now;
      const history = [...module.history]
        .reverse()
        .map(({ at, deed, digest: which, node }) =>
          h('li', {}, time(at), ` ${deed} `, digest(which), ` through ${node}`),
        );
      replace(
        versions,
        section('Versions', versionsTable(module)),
        history.length > 0 && section('What was done', h('ol', { class: 'plain' }, ...history)),
      );
    } catch (error) {
      if (!isCancelled(error) && problem.childElementCount === 0) {
        replace(about);
        replace(problem, failure(error, 'The module was not read'));
      }
      return !isFinal(error);
    }
    return true;
  });
}

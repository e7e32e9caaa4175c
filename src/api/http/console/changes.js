/**
 * Live view of a table's change feed, or of its history if the feed is not enabled.
 */
import { fetchJson, isCancelled, apiPath, Problem, sendJson } from './api.js';
import { announce, h, replace, statusBadge } from './dom.js';
import { itemLink, renderItemPreview } from './items.js';
import { tableHeading } from './tables.js';
import { pluralize, formatNumber, renderTime } from './text.js';
import {
  routeUrl,
  confirmAction,
  reloadView,
  renderError,
  isPermanentError,
  waitUntilVisible,
  wait,
} from './ui.js';

/** @typedef {import('./types.js').Item} Item */
/** @typedef {import('./types.js').Page} Page */
/** @typedef {import('./ui.js').View} View */

/** The maximum number of changes on the page. Older ones are removed. */
const MAX_VISIBLE_CHANGES = 200;
/** The number of changes per request. Any more would be removed immediately. */
const PAGE_SIZE = MAX_VISIBLE_CHANGES;
/** How long the node waits for a change before it returns an empty page. */
const LONG_POLL_MS = 20_000;
/** The delay between polls, which keeps a busy table's feed readable. */
const POLL_DELAY_MS = 250;
/** The delay before retrying a failed request. */
const RETRY_MS = 2_000;
/** The minimum interval between screen reader announcements of the change count. */
const ANNOUNCE_INTERVAL_MS = 10_000;

/**
 * Renders a prompt to enable the table's change feed.
 * @param {string} name
 */
function renderEnablePrompt(name) {
  const enable = () =>
    confirmAction({
      title: `Enable the change feed for ${name}?`,
      content: [
        h(
          'p',
          {},
          'Each node will record which items changed (about 80 bytes each) and retain the records for one day.',
        ),
      ],
      submitLabel: 'Enable',
      errorTitle: 'Failed to update the table',
      action: async (signal) => {
        await sendJson('PATCH', apiPath(name), { changes: '1d' }, signal);
        reloadView();
      },
    });
  return h(
    'div',
    {},
    h('p', {}, 'The change feed is not enabled for this table.'),
    h('button', { onclick: enable }, 'Enable change feed…'),
  );
}

/** @param {View} view */
export function showChanges(view) {
  const { main, path, query, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const feedPath = `${apiPath(name)}/changes`;
  const status = h('div', { class: 'lead' }, 'Loading…');
  const list = h('ol', { class: 'plain changes', 'aria-label': 'Changes, newest first' });
  const pause = h('button', { 'aria-pressed': 'false' }, 'Pause');
  const container = h('div');
  const route = ['tables', path[1] ?? '', 'changes'];
  const fromStart = query.get('from') === 'start';
  const toggleLink = fromStart
    ? h('a', { href: routeUrl(route) }, 'Show new changes only')
    : h('a', { href: routeUrl(route, { from: 'start' }) }, 'Show all retained changes');
  replace(
    main,
    tableHeading(name, 'Changes'),
    status,
    h('div', { class: 'buttons' }, pause, toggleLink),
    container,
    list,
  );

  let isPaused = false;
  let request = new AbortController();
  let wake = () => {};
  const interrupt = () => {
    request.abort();
    wake();
  };
  pause.addEventListener('click', () => {
    isPaused = !isPaused;
    pause.textContent = isPaused ? 'Resume' : 'Pause';
    pause.setAttribute('aria-pressed', String(isPaused));
    interrupt();
  });
  // Stop polling while the tab is hidden. Polling resumes at the cursor, so no change is missed.
  const onHidden = () => document.hidden && request.abort();
  document.addEventListener('visibilitychange', onHidden);
  signal.addEventListener('abort', () => {
    document.removeEventListener('visibilitychange', onHidden);
    interrupt();
  });

  let count = 0;
  let announcedAt = 0;
  /** @param {Item} item */
  const row = (item) =>
    h(
      'li',
      {},
      renderTime(item.written_at, { distance: false }),
      ' ',
      itemLink(name, item),
      ' ',
      renderItemPreview(item),
    );
  const updateStatus = () => {
    const message = count === 0 ? 'No changes yet.' : `${pluralize(count, 'change')} so far.`;
    replace(
      status,
      statusBadge(isPaused ? 'idle' : 'good', isPaused ? 'Paused.' : 'Live.'),
      ` ${message}`,
    );
    if (count > 0 && performance.now() - announcedAt > ANNOUNCE_INTERVAL_MS) {
      announcedAt = performance.now();
      announce(`${formatNumber(count)} changes so far`);
    }
  };

  const pollChanges = async () => {
    let cursor = fromStart ? 'start' : '';
    let readsHistory = false;
    while (!signal.aborted) {
      await waitUntilVisible(signal);
      if (isPaused) {
        updateStatus();
        await /** @type {Promise<void>} */ (new Promise((resolve) => (wake = resolve)));
        continue;
      }
      request = new AbortController();
      try {
        const params = cursor
          ? `cursor=${cursor}&wait=${LONG_POLL_MS / 1000}s&limit=${PAGE_SIZE}`
          : 'limit=0';
        if (cursor) updateStatus();
        /** @type {Page} */
        const page = await fetchJson(`${feedPath}?every=${readsHistory}&${params}`, {
          signal: request.signal,
          waitMs: LONG_POLL_MS,
        });
        cursor = page.cursor ?? cursor;
        replace(container);
        count += page.items.length;
        list.prepend(...page.items.map(row).reverse());
        while (list.children.length > MAX_VISIBLE_CHANGES) list.lastElementChild?.remove();
        updateStatus();
        if (page.items.length > 0) await wait(POLL_DELAY_MS, signal);
      } catch (error) {
        if (isCancelled(error)) continue;
        const isDisabled = error instanceof Problem && error.code === 'no_changes_kept';
        // Try the history instead of reading the table's definition, which needs more permissions.
        // A cursor of the change feed is not valid for the history.
        if (isDisabled && !readsHistory && ['', 'start'].includes(cursor)) {
          readsHistory = true;
          continue;
        }
        const isPermanent = isPermanentError(error);
        replace(
          status,
          statusBadge(isPermanent ? 'idle' : 'bad', isPermanent ? 'Stopped' : 'Interrupted'),
        );
        if (isDisabled) {
          pause.remove();
          replace(container, renderEnablePrompt(name));
          return;
        }
        // Show the error once rather than on every retry.
        if (container.childElementCount === 0) {
          replace(
            container,
            renderError(error, 'Failed to load changes', isPermanent ? reloadView : undefined),
          );
        }
        if (isPermanent) return;
        await wait(RETRY_MS, signal);
      }
    }
  };
  void pollChanges();
}

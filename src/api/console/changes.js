/**
 * Live view of a table's change feed.
 */
import { ask, isCancelled, pathOf, Problem, tell } from './api.js';
import { announce, h, replace, state } from './dom.js';
import { link, valueOf } from './items.js';
import { tableHeading } from './tables.js';
import { counted, number, time } from './text.js';
import { address, confirm, failure, isFinal, untilSeen, wait } from './ui.js';

/** @typedef {import('./types.js').Item} Item */
/** @typedef {import('./types.js').Page} Page */
/** @typedef {import('./ui.js').View} View */

/** The maximum number of changes on the page. Older ones are removed. */
const MAX_KEPT = 200;
/** The number of changes per request. Any more would be removed immediately. */
const MAX_ASKED = MAX_KEPT;
/** How long the node waits for a change before it returns an empty page. */
const WAIT = '20s';
/** The delay between polls, which keeps a busy table's feed readable. */
const STEP_MS = 250;
/** The delay before retrying a failed request. */
const RETRY_MS = 2_000;
/** The minimum interval between screen reader announcements of the change count. */
const TELL_MS = 10_000;

/**
 * Renders a prompt to enable the table's change feed.
 * @param {string} name
 */
function offer(name) {
  const keep = () =>
    confirm({
      title: `Enable the change feed for ${name}?`,
      words: [
        h(
          'p',
          {},
          'Each node will record which items changed (about 80 bytes each) and retain the records for one day.',
        ),
      ],
      verb: 'Enable',
      what: 'Failed to update the table',
      act: async (signal) => {
        await tell('PATCH', pathOf(name), { changes: '1d' }, signal);
        window.dispatchEvent(new Event('hashchange'));
      },
    });
  return h(
    'div',
    {},
    h(
      'p',
      {},
      'The change feed is not enabled for this table.',
    ),
    h('button', { onclick: keep }, 'Enable change feed…'),
  );
}

/** @param {View} view */
export function showChanges(view) {
  const { main, path, query, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const source = `${pathOf(name)}/changes`;
  const status = h('div', { class: 'lead' }, 'Loading…');
  const list = h('ol', { class: 'plain changes', 'aria-label': 'Changes, newest first' });
  const pause = h('button', { 'aria-pressed': 'false' }, 'Pause');
  const place = h('div');
  const here = ['tables', path[1] ?? '', 'changes'];
  const oldest = query.get('from') === 'start';
  const other = oldest
    ? h('a', { href: address(here) }, 'Show new changes only')
    : h('a', { href: address(here, { from: 'start' }) }, 'Show all retained changes');
  replace(
    main,
    tableHeading(name, 'Changes'),
    status,
    h('div', { class: 'buttons' }, pause, other),
    place,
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
  let toldAt = 0;
  /** @param {Item} item */
  const row = (item) =>
    h(
      'li',
      {},
      time(item.written_at, { distance: false }),
      ' ',
      link(name, item),
      ' ',
      valueOf(item),
    );
  const tellCount = () => {
    const words = count === 0 ? 'No changes yet.' : `${counted(count, 'change')} so far.`;
    replace(
      status,
      state(isPaused ? 'idle' : 'good', isPaused ? 'Paused.' : 'Live.'),
      ` ${words}`,
    );
    if (count > 0 && performance.now() - toldAt > TELL_MS) {
      toldAt = performance.now();
      announce(`${number(count)} changes so far`);
    }
  };

  const follow = async () => {
    let cursor = oldest ? 'start' : '';
    while (!signal.aborted) {
      await untilSeen(signal);
      if (isPaused) {
        tellCount();
        await /** @type {Promise<void>} */ (new Promise((resolve) => (wake = resolve)));
        continue;
      }
      request = new AbortController();
      try {
        const asked = cursor ? `cursor=${cursor}&wait=${WAIT}&limit=${MAX_ASKED}` : 'limit=0';
        if (cursor) tellCount();
        /** @type {Page} */
        const page = await ask(`${source}?${asked}`, { signal: request.signal });
        cursor = page.cursor ?? cursor;
        replace(place);
        count += page.items.length;
        list.prepend(...page.items.map(row).reverse());
        while (list.children.length > MAX_KEPT) list.lastElementChild?.remove();
        tellCount();
        if (page.items.length > 0) await wait(STEP_MS, signal);
      } catch (error) {
        if (isCancelled(error)) continue;
        const isOver = isFinal(error);
        replace(status, state(isOver ? 'idle' : 'bad', isOver ? 'Stopped' : 'Interrupted'));
        if (error instanceof Problem && error.code === 'no_changes_kept') {
          pause.remove();
          replace(place, offer(name));
          return;
        }
        // Show the error once rather than on every retry.
        const again = () => void window.dispatchEvent(new Event('hashchange'));
        if (place.childElementCount === 0) {
          replace(place, failure(error, 'Failed to load changes', isOver ? again : undefined));
        }
        if (isOver) return;
        await wait(RETRY_MS, signal);
      }
    }
  };
  void follow();
}

/**
 * What changes in a table, as it happens.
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

/** How many changes stay on the page: the newest ones, as nobody scrolls further. */
const MAX_KEPT = 200;
/** How many changes are asked for at once: no more than are kept. */
const MAX_ASKED = MAX_KEPT;
/** How long a node waits for a change before it answers that there is none. */
const WAIT = '20s';
/** Between two answers: a busy table is shown in steps that can be followed. */
const STEP_MS = 250;
/** Before a node is asked again that did not answer. */
const RETRY_MS = 2_000;
/** How often those who do not see the page are told how many changes came. */
const TELL_MS = 10_000;

/**
 * A table that keeps none yet.
 * @param {string} name
 */
function offer(name) {
  const keep = () =>
    confirm({
      title: `Keep the changes of ${name}?`,
      words: [
        h(
          'p',
          {},
          'Each node notes which items of this table changed, some 80 bytes for each, for a day.',
        ),
      ],
      verb: 'Keep them',
      what: 'The table was not changed',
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
      'This table does not keep which of its items change, so there is nothing to follow.',
    ),
    h('button', { onclick: keep }, 'Keep changes for a day…'),
  );
}

/** @param {View} view */
export function showChanges(view) {
  const { main, path, query, signal } = view;
  const name = decodeURIComponent(path[1] ?? '');
  const source = `${pathOf(name)}/changes`;
  const status = h('div', { class: 'lead' }, 'Asking the node…');
  const list = h('ol', { class: 'plain changes', 'aria-label': 'Changes, the newest first' });
  const pause = h('button', { 'aria-pressed': 'false' }, 'Pause');
  const place = h('div');
  const here = ['tables', path[1] ?? '', 'changes'];
  const oldest = query.get('from') === 'start';
  const other = oldest
    ? h('a', { href: address(here) }, 'Only new ones')
    : h('a', { href: address(here, { from: 'start' }) }, 'From the oldest that is kept');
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
    pause.textContent = isPaused ? 'Go on' : 'Pause';
    pause.setAttribute('aria-pressed', String(isPaused));
    interrupt();
  });
  // Nobody asks for a page that is not seen. The cursor stays, so that nothing is missed.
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
    const words = count === 0 ? 'Nothing has changed yet.' : `${counted(count, 'change')} so far.`;
    replace(
      status,
      state(isPaused ? 'idle' : 'good', isPaused ? 'Paused.' : 'Following.'),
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
        replace(status, state(isOver ? 'idle' : 'bad', isOver ? 'Not following' : 'Interrupted'));
        if (error instanceof Problem && error.code === 'no_changes_kept') {
          pause.remove();
          replace(place, offer(name));
          return;
        }
        // It is told once, however often it is tried.
        const again = () => void window.dispatchEvent(new Event('hashchange'));
        if (place.childElementCount === 0) {
          replace(place, failure(error, 'The changes were not read', isOver ? again : undefined));
        }
        if (isOver) return;
        await wait(RETRY_MS, signal);
      }
    }
  };
  void follow();
}

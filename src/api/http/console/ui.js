/**
 * What all views are made of: problems, dialogs, and asking again while somebody looks.
 */
import { access, isCancelled, nodes, Problem } from './api.js';
import { announce, field, h, replace, state } from './dom.js';

/** @typedef {import('./dom.js').Child} Child */

/**
 * A view in the making.
 * @typedef {{
 *   main: HTMLElement, path: string[], query: URLSearchParams, signal: AbortSignal,
 * }} View `signal` ends when the reader goes elsewhere
 */

/** Something that the reader typed will not do. */
export class Mistake extends Error {}

/**
 * An address in this page.
 * @param {string[]} path segments, encoded already
 * @param {{ [name: string]: string | null | undefined }} [query]
 */
export function address(path, query = {}) {
  const said = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) if (value) said.set(name, value);
  const text = said.toString();
  return `#/${path.join('/')}${text ? `?${text}` : ''}`;
}

/** @param {string} name */
export const tableAddress = (name) => address(['tables', encodeURIComponent(name)]);

/**
 * @param {string} table
 * @param {string[]} keys
 */
export const itemAddress = (table, keys) =>
  address(['tables', encodeURIComponent(table), 'items', ...keys]);

/**
 * The heading of a view, where the focus goes when it opens.
 * @param {Child} text
 * @param {...Child} beside
 */
export function heading(text, ...beside) {
  return h('div', { class: 'heading' }, h('h1', { tabindex: '-1' }, text), ...beside);
}

/**
 * A part of a view with its own heading.
 * @param {string} title
 * @param {...Child} children
 */
export function section(title, ...children) {
  const id = `s-${title.toLowerCase().replace(/[^a-z]+/g, '-')}`;
  return h('section', { 'aria-labelledby': id }, h('h2', { id }, title), ...children);
}

/**
 * A failure: what failed, why, and what to do.
 * @param {unknown} error
 * @param {string} what what was being done, like `The table was not read`
 * @param {() => void} [again]
 */
export function failure(error, what, again) {
  const problem = error instanceof Problem ? error : null;
  if (problem?.wantsKey && !access.key) {
    // Nothing went wrong yet.
    return h(
      'div',
      { class: 'problem calm', role: 'alert' },
      h('p', { class: 'what' }, 'This cluster asks for a key'),
      h('p', {}, 'Whoever runs it makes one with ', h('code', {}, 'kinfold access create'), '.'),
      h('button', { class: 'primary', onclick: askForKey }, 'Show a key…'),
    );
  }
  const isOurs = !problem && !(error instanceof Mistake);
  if (isOurs) console.error(error);
  const others = problem?.status === 0 ? nodes.others() : [];
  const box = h(
    'div',
    { class: 'problem', role: 'alert' },
    h('p', { class: 'what' }, state('bad', what)),
    h('p', { class: 'detail' }, isOurs ? String(error) : /** @type {Error} */ (error).message),
    problem?.advice && h('p', {}, problem.advice),
  );
  if (others.length > 0) {
    const links = others.map(({ node, url }) => h('li', {}, h('a', { href: url }, `Node ${node}`)));
    box.append(h('ul', { class: 'inline', 'aria-label': 'Other nodes' }, ...links));
  }
  if (problem?.wantsKey) box.append(h('button', { onclick: askForKey }, 'Show a key…'));
  else if (again) box.append(h('button', { onclick: again }, 'Try again'));
  return box;
}

/**
 * Does something that may fail, and shows that in this place if it does.
 * @param {Element} place
 * @param {string} what
 * @param {() => Promise<unknown>} work
 */
export async function attempt(place, what, work) {
  try {
    await work();
  } catch (error) {
    if (!isCancelled(error)) {
      replace(
        place,
        failure(error, what, () => void attempt(place, what, work)),
      );
    }
  }
}

/**
 * @param {number} ms
 * @param {AbortSignal} signal
 * @returns {Promise<void>} at once when the signal ends
 */
export function wait(ms, signal) {
  return new Promise((resolve) => {
    const timer = setTimeout(done, ms);
    function done() {
      clearTimeout(timer);
      signal.removeEventListener('abort', done);
      resolve();
    }
    signal.addEventListener('abort', done);
    if (signal.aborted) done();
  });
}

/**
 * Waits until somebody may look at the page.
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
export function untilSeen(signal) {
  return new Promise((resolve) => {
    const look = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener('visibilitychange', look);
      signal.removeEventListener('abort', look);
      resolve();
    };
    document.addEventListener('visibilitychange', look);
    signal.addEventListener('abort', look);
    look();
  });
}

/**
 * Whether it is of no use to ask again: the node understood, and refuses.
 * @param {unknown} error
 */
export function isFinal(error) {
  return (
    error instanceof Problem && error.status >= 400 && error.status < 500 && error.status !== 429
  );
}

/**
 * Does this again and again while the view is there and the page is seen.
 * @param {AbortSignal} signal
 * @param {number} everyMs
 * @param {() => Promise<boolean>} work deals with its own failures; false if it is of no use to
 *   go on
 */
export async function repeat(signal, everyMs, work) {
  while (!signal.aborted) {
    if (!(await work())) return;
    await wait(everyMs, signal);
    await untilSeen(signal);
  }
}

/**
 * A dialog. The browser keeps the focus in it, closes it on Escape, and gives the focus back.
 * @param {string} title
 * @param {(close: () => void) => Child[]} fill
 * @param {() => void} [onclose]
 */
export function dialog(title, fill, onclose) {
  const element = h('dialog', { 'aria-labelledby': 'dialog-title' });
  const close = () => element.close();
  const leave = () => close();
  element.append(
    h('h2', { id: 'dialog-title' }, title),
    ...fill(close).filter((child) => child instanceof Node),
  );
  element.addEventListener('close', () => {
    window.removeEventListener('hashchange', leave);
    element.remove();
    onclose?.();
    // What opened it may be gone by now.
    const isLost = !document.activeElement || document.activeElement === document.body;
    if (isLost) document.querySelector('h1')?.focus({ preventScroll: true });
  });
  window.addEventListener('hashchange', leave);
  document.body.append(element);
  element.showModal();
  return element;
}

/**
 * Asks before something is done, and shows what came of it if it failed. Where the node finds that
 * it would do harm, it asks once more.
 * @param {{
 *   title: string, words: Child[], verb: string, what: string | (() => string), isDanger?: boolean,
 *   act: (signal: AbortSignal, isConfirmed: boolean) => Promise<unknown>,
 *   explain?: (problem: Problem) => Child[],
 * }} plan `what` says that it failed, `explain` shows the harm
 */
export function confirm({ title, words, verb, what, isDanger = false, act, explain }) {
  const controller = new AbortController();
  let isWorking = false;
  let isConfirmed = false;
  dialog(
    title,
    (close) => {
      const outcome = h('div', { 'aria-live': 'polite' });
      const go = h('button', { type: 'submit', class: isDanger ? 'danger' : 'primary' }, verb);
      const askAgain = (/** @type {boolean} */ isHarm) => {
        isConfirmed = isHarm;
        go.textContent = isHarm ? `${verb} all the same` : verb;
        go.className = isHarm || isDanger ? 'danger' : 'primary';
      };
      const submit = async (/** @type {Event} */ event) => {
        event.preventDefault();
        if (isWorking) return;
        isWorking = true;
        go.setAttribute('aria-disabled', 'true');
        replace(outcome, h('p', { class: 'muted' }, 'Working…'));
        try {
          await act(controller.signal, isConfirmed);
          isWorking = false;
          close();
        } catch (error) {
          const isHarm = explain && error instanceof Problem && error.code === 'needs_confirm';
          if (isHarm) askAgain(true);
          if (!isCancelled(error)) {
            const said = typeof what === 'string' ? what : what();
            replace(outcome, failure(error, said), ...(isHarm ? explain(error) : []));
          }
        } finally {
          isWorking = false;
          go.removeAttribute('aria-disabled');
        }
      };
      const buttons = h(
        'div',
        { class: 'buttons' },
        go,
        h('button', { type: 'button', onclick: close }, 'Cancel'),
      );
      // What is filled in now may do another harm.
      const reset = () => askAgain(false);
      return [h('form', { onsubmit: submit, oninput: reset }, ...words, outcome, buttons)];
    },
    () => {
      controller.abort();
      if (!isWorking) return;
      // It may have been done before it was stopped: the view shows what came of it.
      announce('Stopped. It may be done all the same.');
      window.dispatchEvent(new Event('hashchange'));
    },
  );
}

/** Asks for the key that requests are to carry. */
export function askForKey() {
  dialog('Access key', (close) => {
    const input = h('input', {
      id: 'access-key',
      type: 'password',
      autocomplete: 'off',
      spellcheck: 'false',
      placeholder: 'kf_…',
    });
    const use = (/** @type {string} */ key) => {
      access.key = key;
      close();
      announce(key ? 'The key is used from now on.' : 'The key is forgotten.');
      window.dispatchEvent(new Event('hashchange'));
      window.dispatchEvent(new Event('keychange'));
    };
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      if (input.value.trim()) use(input.value.trim());
    };
    const hint = 'Stays in this tab, and is forgotten when you close it. It is sent to this node.';
    return [
      h(
        'form',
        { onsubmit: submit },
        field('Key', input, hint),
        h(
          'div',
          { class: 'buttons' },
          h('button', { type: 'submit', class: 'primary' }, 'Use this key'),
          access.key && h('button', { type: 'button', onclick: () => use('') }, 'Forget the key'),
          h('button', { type: 'button', onclick: close }, 'Cancel'),
        ),
      ),
    ];
  });
}

/**
 * Building blocks shared by all views: URLs, error messages, dialogs and polling.
 */
import { access, isCancelled, nodes, Problem } from './api.js';
import { announce, field, h, replace, state } from './dom.js';

/** @typedef {import('./dom.js').Child} Child */

/**
 * The context that the router passes to a view.
 * @typedef {{
 *   main: HTMLElement, path: string[], query: URLSearchParams, signal: AbortSignal,
 * }} View `signal` is aborted when the user navigates away
 */

/** Invalid user input. */
export class Mistake extends Error {}

/**
 * Builds the URL fragment for a console route.
 * @param {string[]} path percent-encoded path segments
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
 * Creates a view's main heading, which receives the focus after navigation.
 * @param {Child} text
 * @param {...Child} beside
 */
export function heading(text, ...beside) {
  return h('div', { class: 'heading' }, h('h1', { tabindex: '-1' }, text), ...beside);
}

/**
 * Creates a section with a heading.
 * @param {string} title
 * @param {...Child} children
 */
export function section(title, ...children) {
  const id = `s-${title.toLowerCase().replace(/[^a-z]+/g, '-')}`;
  return h('section', { 'aria-labelledby': id }, h('h2', { id }, title), ...children);
}

/**
 * Renders an error with its cause and a suggested remedy.
 * @param {unknown} error
 * @param {string} what names the failed action, such as `Failed to load tables`
 * @param {() => void} [again]
 */
export function failure(error, what, again) {
  const problem = error instanceof Problem ? error : null;
  if (problem?.wantsKey && !access.key) {
    // The user has not entered a key yet, so show a prompt instead of an error.
    return h(
      'div',
      { class: 'problem info', role: 'alert' },
      h('p', { class: 'title' }, 'Authentication required'),
      h('p', {}, 'An administrator can create an access key with ', h('code', {}, 'kinfold access create'), '.'),
      h('button', { class: 'primary', onclick: askForKey }, 'Enter access key…'),
    );
  }
  const isOurs = !problem && !(error instanceof Mistake);
  if (isOurs) console.error(error);
  const others = problem?.status === 0 ? nodes.others() : [];
  const box = h(
    'div',
    { class: 'problem', role: 'alert' },
    h('p', { class: 'title' }, state('bad', what)),
    h('p', { class: 'detail' }, isOurs ? String(error) : /** @type {Error} */ (error).message),
    problem?.advice && h('p', {}, problem.advice),
  );
  if (others.length > 0) {
    const links = others.map(({ node, url }) => h('li', {}, h('a', { href: url }, `Node ${node}`)));
    box.append(h('ul', { class: 'inline', 'aria-label': 'Other nodes' }, ...links));
  }
  if (problem?.wantsKey) box.append(h('button', { onclick: askForKey }, 'Enter access key…'));
  else if (again) box.append(h('button', { onclick: again }, 'Retry'));
  return box;
}

/**
 * Runs a task. If it fails, shows the error and a retry button in `container`.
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
 * @returns {Promise<void>} resolves early if the signal is aborted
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
 * Waits until the tab is visible or the signal is aborted.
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
 * Returns whether an error is not worth retrying: any 4xx status except 429.
 * @param {unknown} error
 */
export function isFinal(error) {
  return (
    error instanceof Problem && error.status >= 400 && error.status < 500 && error.status !== 429
  );
}

/**
 * Runs a task periodically until the signal is aborted, pausing while the tab is hidden.
 * @param {AbortSignal} signal
 * @param {number} everyMs
 * @param {() => Promise<boolean>} work handles its own errors, and returns false to stop polling
 */
export async function repeat(signal, everyMs, work) {
  while (!signal.aborted) {
    if (!(await work())) return;
    await wait(everyMs, signal);
    await untilSeen(signal);
  }
}

/**
 * Opens a modal dialog. The browser traps the focus, closes it on Escape and restores the focus.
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
    // The element that opened the dialog may have been removed.
    const isLost = !document.activeElement || document.activeElement === document.body;
    if (isLost) document.querySelector('h1')?.focus({ preventScroll: true });
  });
  window.addEventListener('hashchange', leave);
  document.body.append(element);
  element.showModal();
  return element;
}

/**
 * Opens a dialog that runs an action on submit and shows any error. If the node responds with
 * `needs_confirm`, the dialog asks for a second confirmation.
 * @param {{
 *   title: string, words: Child[], verb: string, what: string | (() => string), isDanger?: boolean,
 *   act: (signal: AbortSignal, isConfirmed: boolean) => Promise<unknown>,
 *   explain?: (problem: Problem) => Child[],
 * }} options `explain` renders the impact that a `needs_confirm` error reports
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
        go.textContent = isHarm ? `${verb} anyway` : verb;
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
      // Changed input may have a different impact, so it must be confirmed again.
      const reset = () => askAgain(false);
      return [h('form', { onsubmit: submit, oninput: reset }, ...words, outcome, buttons)];
    },
    () => {
      controller.abort();
      if (!isWorking) return;
      // The request may have completed before it was aborted, so reload the view.
      announce('Cancelled. The request may still have taken effect.');
      window.dispatchEvent(new Event('hashchange'));
    },
  );
}

/** Opens the dialog for setting or clearing the access key. */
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
      announce(key ? 'Access key saved.' : 'Access key cleared.');
      window.dispatchEvent(new Event('hashchange'));
      window.dispatchEvent(new Event('keychange'));
    };
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      if (input.value.trim()) use(input.value.trim());
    };
    const hint = 'The key is sent only to this node and is cleared when you close the tab.';
    return [
      h(
        'form',
        { onsubmit: submit },
        field('Key', input, hint),
        h(
          'div',
          { class: 'buttons' },
          h('button', { type: 'submit', class: 'primary' }, 'Use key'),
          access.key && h('button', { type: 'button', onclick: () => use('') }, 'Clear key'),
          h('button', { type: 'button', onclick: close }, 'Cancel'),
        ),
      ),
    ];
  });
}

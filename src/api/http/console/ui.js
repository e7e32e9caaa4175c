/**
 * Building blocks shared by all views: URLs, error messages, dialogs and polling.
 */
import { access, isCancelled, nodes, Problem } from './api.js';
import { announce, field, h, replace, statusBadge } from './dom.js';

/** @typedef {import('./dom.js').Child} Child */

/**
 * The context that the router passes to a view.
 * @typedef {{
 *   main: HTMLElement, path: string[], query: URLSearchParams, signal: AbortSignal,
 * }} View `signal` is aborted when the user navigates away
 */

/** Invalid user input. */
export class InputError extends Error {}

/**
 * Builds the URL fragment for a console route.
 * @param {string[]} path percent-encoded path segments
 * @param {{ [name: string]: string | null | undefined }} [query]
 */
export function routeUrl(path, query = {}) {
  const params = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) if (value) params.set(name, value);
  const text = params.toString();
  return `#/${path.join('/')}${text ? `?${text}` : ''}`;
}

/** @param {string} name */
export const tableUrl = (name) => routeUrl(['tables', encodeURIComponent(name)]);

/**
 * @param {string} table
 * @param {string[]} keys
 */
export const itemUrl = (table, keys) =>
  routeUrl(['tables', encodeURIComponent(table), 'items', ...keys]);

/** Reloads the current view, and closes its dialogs. */
export function reloadView() {
  window.dispatchEvent(new Event('hashchange'));
}

/**
 * Opens a route, or reloads it if it is the current one.
 * @param {string} url
 */
export function navigate(url) {
  if (url === location.hash) reloadView();
  else location.hash = url;
}

/**
 * Creates a view's main heading, which receives the focus after navigation.
 * @param {Child} text
 * @param {...Child} extras
 */
export function heading(text, ...extras) {
  return h('div', { class: 'heading' }, h('h1', { tabindex: '-1' }, text), ...extras);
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
 * @param {string} errorTitle names the failed action, such as `Failed to load tables`
 * @param {() => void} [retry]
 */
export function renderError(error, errorTitle, retry) {
  const problem = error instanceof Problem ? error : null;
  if (problem?.status === 401 && !access.key) {
    // The user has not entered a key yet, so show a prompt instead of an error.
    return h(
      'div',
      { class: 'problem info', role: 'alert' },
      h('p', { class: 'title' }, 'Authentication required'),
      h(
        'p',
        {},
        'An administrator can create an access key with ',
        h('code', {}, 'kinfold access create'),
        '.',
      ),
      h('button', { class: 'primary', onclick: openKeyDialog }, 'Enter access key…'),
    );
  }
  const isUnexpected = !problem && !(error instanceof InputError);
  if (isUnexpected) console.error(error);
  const others = problem?.status === 0 ? nodes.others() : [];
  const box = h(
    'div',
    { class: 'problem', role: 'alert' },
    h('p', { class: 'title' }, statusBadge('bad', errorTitle)),
    h(
      'p',
      { class: 'detail' },
      isUnexpected ? String(error) : /** @type {Error} */ (error).message,
    ),
    problem?.advice && h('p', {}, problem.advice),
  );
  if (others.length > 0) {
    const links = others.map(({ node, url }) => h('li', {}, h('a', { href: url }, `Node ${node}`)));
    box.append(h('ul', { class: 'inline', 'aria-label': 'Other nodes' }, ...links));
  }
  if (problem?.needsKey) box.append(h('button', { onclick: openKeyDialog }, 'Enter access key…'));
  else if (retry) box.append(h('button', { onclick: retry }, 'Retry'));
  return box;
}

/**
 * Renders a warning for each node that did not contribute to a cluster-wide response.
 * @param {{ unreachable_nodes: string[] }} response
 * @param {string} consequence
 */
export function renderMissingNodes(response, consequence) {
  return response.unreachable_nodes.map((node) =>
    h('p', {}, `Node ${node} is unreachable, so ${consequence}.`),
  );
}

/**
 * Runs a task. If it fails, shows the error and a retry button in `container`.
 * @param {Element} container
 * @param {string} errorTitle
 * @param {() => Promise<unknown>} task
 */
export async function runOrShowError(container, errorTitle, task) {
  try {
    await task();
  } catch (error) {
    if (!isCancelled(error)) {
      replace(
        container,
        renderError(error, errorTitle, () => void runOrShowError(container, errorTitle, task)),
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
export function waitUntilVisible(signal) {
  return new Promise((resolve) => {
    const check = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener('visibilitychange', check);
      signal.removeEventListener('abort', check);
      resolve();
    };
    document.addEventListener('visibilitychange', check);
    signal.addEventListener('abort', check);
    check();
  });
}

/**
 * Returns whether an error is not worth retrying: any 4xx status except 429.
 * @param {unknown} error
 */
export function isPermanentError(error) {
  return (
    error instanceof Problem && error.status >= 400 && error.status < 500 && error.status !== 429
  );
}

/**
 * Runs a task periodically until the signal is aborted, pausing while the tab is hidden.
 * @param {AbortSignal} signal
 * @param {number} intervalMs
 * @param {() => Promise<boolean>} task handles its own errors, and returns false to stop polling
 */
export async function poll(signal, intervalMs, task) {
  while (!signal.aborted) {
    if (!(await task())) return;
    await wait(intervalMs, signal);
    await waitUntilVisible(signal);
  }
}

/**
 * Opens a modal dialog. The browser traps the focus, closes it on Escape and restores the focus.
 * @param {string} title
 * @param {(close: () => void) => Child[]} renderContent
 * @param {() => void} [onclose]
 */
export function dialog(title, renderContent, onclose) {
  // The dialog for the access key can be open on top of another.
  const titleId = `dialog-title-${document.querySelectorAll('dialog').length}`;
  const element = h('dialog', { 'aria-labelledby': titleId });
  // The second half of the double click that opened the dialog must not press one of its buttons.
  const ignoreSecondClick = (/** @type {MouseEvent} */ event) => {
    if (event.detail < 2) return;
    event.preventDefault();
    event.stopPropagation();
  };
  element.addEventListener('click', ignoreSecondClick, { capture: true, once: true });
  const close = () => element.close();
  const leave = () => close();
  element.append(
    h('h2', { id: titleId }, title),
    ...renderContent(close).filter((child) => child instanceof Node),
  );
  element.addEventListener('close', () => {
    window.removeEventListener('hashchange', leave);
    element.remove();
    onclose?.();
    // The element that opened the dialog may have been removed.
    const isFocusLost = !document.activeElement || document.activeElement === document.body;
    if (isFocusLost) document.querySelector('h1')?.focus({ preventScroll: true });
  });
  window.addEventListener('hashchange', leave);
  document.body.append(element);
  element.showModal();
  return element;
}

/**
 * Opens a dialog that runs an action on submit and shows any error. If the node responds with
 * `needs_confirm`, the dialog asks for a second confirmation. Does nothing if a dialog is open.
 * @param {{
 *   title: string, content: Child[], submitLabel: string, errorTitle: string | (() => string), isDanger?: boolean,
 *   action: (signal: AbortSignal, isConfirmed: boolean) => Promise<unknown>,
 *   explain?: (problem: Problem) => Child[],
 * }} options `explain` renders the impact that a `needs_confirm` error reports
 */
export function confirmAction({
  title,
  content,
  submitLabel,
  errorTitle,
  isDanger = false,
  action,
  explain,
}) {
  if (document.querySelector('dialog[open]')) return;
  const controller = new AbortController();
  let isWorking = false;
  let isConfirmed = false;
  dialog(
    title,
    (close) => {
      const outcome = h('div', { 'aria-live': 'polite' });
      const submitButton = h(
        'button',
        { type: 'submit', class: isDanger ? 'danger' : 'primary' },
        submitLabel,
      );
      const setConfirmation = (/** @type {boolean} */ needsConfirmation) => {
        isConfirmed = needsConfirmation;
        submitButton.textContent = needsConfirmation ? `${submitLabel} anyway` : submitLabel;
        submitButton.className = needsConfirmation || isDanger ? 'danger' : 'primary';
      };
      const submit = async (/** @type {Event} */ event) => {
        event.preventDefault();
        if (isWorking) return;
        isWorking = true;
        submitButton.setAttribute('aria-disabled', 'true');
        replace(outcome, h('p', { class: 'muted' }, 'Working…'));
        try {
          await action(controller.signal, isConfirmed);
          isWorking = false;
          close();
        } catch (error) {
          const needsConfirmation =
            explain && error instanceof Problem && error.code === 'needs_confirm';
          if (needsConfirmation) setConfirmation(true);
          if (!isCancelled(error)) {
            const message = typeof errorTitle === 'string' ? errorTitle : errorTitle();
            replace(
              outcome,
              renderError(error, message),
              ...(needsConfirmation ? explain(error) : []),
            );
          }
        } finally {
          isWorking = false;
          submitButton.removeAttribute('aria-disabled');
        }
      };
      const buttons = h(
        'div',
        { class: 'buttons' },
        submitButton,
        h('button', { type: 'button', onclick: close }, 'Cancel'),
      );
      // Changed input may have a different impact, so it must be confirmed again.
      const reset = () => setConfirmation(false);
      return [h('form', { onsubmit: submit, oninput: reset }, ...content, outcome, buttons)];
    },
    () => {
      controller.abort();
      if (!isWorking) return;
      // The request may have completed before it was aborted, so reload the view.
      announce('Cancelled. The request may still have taken effect.');
      reloadView();
    },
  );
}

/** Opens the dialog for setting or clearing the access key. An open form stays as it is. */
export function openKeyDialog() {
  const form = document.querySelector('dialog[open]');
  dialog('Access key', (close) => {
    const input = h('input', {
      id: 'access-key',
      type: 'password',
      autocomplete: 'off',
      spellcheck: 'false',
      placeholder: 'kf_…',
    });
    const setKey = (/** @type {string} */ key) => {
      access.key = key;
      close();
      announce(key ? 'Access key saved.' : 'Access key cleared.');
      if (form) form.addEventListener('close', reloadView);
      else reloadView();
      window.dispatchEvent(new Event('keychange'));
    };
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      if (input.value.trim()) setKey(input.value.trim());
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
          access.key && h('button', { type: 'button', onclick: () => setKey('') }, 'Clear key'),
          h('button', { type: 'button', onclick: close }, 'Cancel'),
        ),
      ),
    ];
  });
}

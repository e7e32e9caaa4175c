/**
 * The console's router. Each view has its own URL fragment, so links and the back button work. URLs
 * may contain item keys, but never access keys.
 */
import { access, send } from './api.js';
import { announce, h, replace } from './dom.js';
import { showChanges } from './changes.js';
import { showCluster } from './cluster.js';
import { showHistory } from './history.js';
import { showHotKeys } from './hot-keys.js';
import { showIndexes } from './indexes.js';
import { showItem } from './item.js';
import { showItems } from './items.js';
import { showModule } from './modules.js';
import { showModules } from './playground.js';
import { showReplication } from './replication.js';
import { showSettings, showTables } from './tables.js';
import { routeUrl, openKeyDialog, heading, InputError, renderError, runOrShowError } from './ui.js';

/** @typedef {import('./ui.js').View} View */

/**
 * Opens the Cluster page, or the Tables page if the access key may not see the cluster.
 * @param {View} view
 */
function showStart({ main, signal }) {
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  replace(main, heading('Console'), container);
  void runOrShowError(container, 'Failed to load the console', async () => {
    const { hash } = location;
    const { ok } = await send('v1/cluster', { signal, allowedStatuses: [403] });
    // The router aborts the signal only some time after the URL has changed.
    if (location.hash !== hash) return;
    // Replace the history entry, or the back button would trigger this redirect again.
    location.replace(routeUrl([ok ? 'cluster' : 'tables']));
  });
}

/**
 * Returns a view that shows only an error.
 * @param {string} title
 * @param {string} message
 * @returns {(view: View) => void}
 */
const errorView = (title, message) => (view) =>
  replace(view.main, heading(title), renderError(new InputError(message), title));

/**
 * Returns whether a route's escapes are complete, and its table or module name is UTF-8. Keys can
 * have any bytes.
 * @param {string[]} path
 */
function isWellFormed(path) {
  try {
    decodeURIComponent(path[1] ?? '');
  } catch {
    return false;
  }
  return !path.some((segment) => /%(?![0-9a-f]{2})/iu.test(segment));
}

/**
 * @param {string[]} path
 * @returns {((view: View) => unknown) | null}
 */
function matchRoute(path) {
  // Older browsers round the numbers in JSON, or lack other functions that the console calls.
  if (!('rawJSON' in JSON && 'fromBase64' in Uint8Array))
    return errorView('Unsupported browser', 'Update the browser to a release from late 2025 or later.');
  if (!isWellFormed(path))
    return errorView('Malformed URL', 'A “%” in this URL is not a valid escape. Write “%” as “%25”.');
  const [area, name, part, ...keys] = path;
  switch (area) {
    case '':
      return name ? null : showStart;
    case 'cluster':
      return name ? null : showCluster;
    case 'tables':
      if (!name) return showTables;
      if (!part) return showItems;
      if (part === 'settings') return showSettings;
      if (part === 'indexes') return showIndexes;
      if (part === 'changes') return showChanges;
      if (part === 'history') return showHistory;
      if (part === 'hot-keys') return showHotKeys;
      return part === 'items' && keys.length > 0 && keys.length < 3 ? showItem : null;
    case 'modules':
      return name ? showModule : showModules;
    case 'replication':
      return name ? null : showReplication;
    default:
      return null;
  }
}

const main = /** @type {HTMLElement} */ (document.querySelector('main'));
const keyButton = /** @type {HTMLElement} */ (document.getElementById('key'));
let controller = new AbortController();
let currentHash = '';

function renderRoute() {
  const hash = location.hash.replace(/^#\/?/, '');
  const [pathname = '', query = ''] = hash.split('?');
  const path = pathname.split('/');
  controller.abort();
  controller = new AbortController();
  for (const link of document.querySelectorAll('nav a')) {
    const isCurrent = link.getAttribute('href') === `#/${path[0]}`;
    if (isCurrent) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  const view = { main, path, query: new URLSearchParams(query), signal: controller.signal };
  const showView = matchRoute(path);
  main.className = '';
  replace(main);
  if (showView) showView(view);
  else replace(main, heading('Page not found'), 'Choose a page from the navigation bar.');
  const title = main.querySelector('h1');
  document.title = `${title?.textContent ?? 'Console'} · kinfold`;
  // Focus the heading after navigation, but keep the browser's default on the initial load.
  if (currentHash && currentHash !== hash) title?.focus({ preventScroll: true });
  if (currentHash && currentHash.split('?')[0] !== pathname) window.scrollTo(0, 0);
  currentHash = hash;
}

function updateKeyButton() {
  keyButton.textContent = access.key ? 'Access key set' : 'Access key…';
}

window.addEventListener('hashchange', renderRoute);
window.addEventListener('keychange', updateKeyButton);
keyButton.addEventListener('click', openKeyDialog);
document.getElementById('skip')?.addEventListener('click', (event) => {
  event.preventDefault();
  main.focus();
});
updateKeyButton();
renderRoute();
announce('');

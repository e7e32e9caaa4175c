/**
 * The console's router. Each view has its own URL fragment, so links and the back button work. URLs
 * may contain item keys, but never access keys.
 */
import { access } from './api.js';
import { announce, replace } from './dom.js';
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
import { routeUrl, openKeyDialog, heading } from './ui.js';

/** @typedef {import('./ui.js').View} View */

/**
 * @param {string[]} path
 * @returns {((view: View) => unknown) | null}
 */
function matchRoute(path) {
  const [area, name, part, ...keys] = path;
  switch (area) {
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
  if (!hash) {
    // Replace the history entry, or the back button would trigger this redirect again.
    location.replace(routeUrl(['cluster']));
    return;
  }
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

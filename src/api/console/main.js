/**
 * The console's router. Each view has its own URL fragment, so links and the back button work. URLs
 * may contain item keys, but never access keys.
 */
import { access } from './api.js';
import { announce, replace } from './dom.js';
import { showChanges } from './changes.js';
import { showCluster } from './cluster.js';
import { showIndexes } from './indexes.js';
import { showItem } from './item.js';
import { showItems } from './items.js';
import { showModule } from './modules.js';
import { showPlayground } from './playground.js';
import { showSettings, showTables } from './tables.js';
import { address, askForKey, heading } from './ui.js';

/** @typedef {import('./ui.js').View} View */

/**
 * @param {string[]} path
 * @returns {((view: View) => unknown) | null}
 */
function find(path) {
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
      return part === 'items' && keys.length > 0 && keys.length < 3 ? showItem : null;
    case 'playground':
      return name ? showModule : showPlayground;
    default:
      return null;
  }
}

const main = /** @type {HTMLElement} */ (document.querySelector('main'));
const keyButton = /** @type {HTMLElement} */ (document.getElementById('key'));
let controller = new AbortController();
let shown = '';

function show() {
  const hash = location.hash.replace(/^#\/?/, '');
  if (!hash) {
    // Replace the history entry, or the back button would trigger this redirect again.
    location.replace(address(['cluster']));
    return;
  }
  const [place = '', query = ''] = hash.split('?');
  const path = place.split('/');
  controller.abort();
  controller = new AbortController();
  for (const link of document.querySelectorAll('nav a')) {
    const isHere = link.getAttribute('href') === `#/${path[0]}`;
    if (isHere) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  const view = { main, path, query: new URLSearchParams(query), signal: controller.signal };
  const open = find(path);
  main.className = '';
  replace(main);
  if (open) open(view);
  else replace(main, heading('Page not found'), 'Choose a page from the navigation bar.');
  const title = main.querySelector('h1');
  document.title = `${title?.textContent ?? 'Console'} · kinfold`;
  // Focus the heading after navigation, but keep the browser's default on the initial load.
  if (shown && shown !== hash) title?.focus({ preventScroll: true });
  if (shown && shown.split('?')[0] !== place) window.scrollTo(0, 0);
  shown = hash;
}

function showKey() {
  keyButton.textContent = access.key ? 'Access key set' : 'Access key…';
}

window.addEventListener('hashchange', show);
window.addEventListener('keychange', showKey);
keyButton.addEventListener('click', askForKey);
document.getElementById('skip')?.addEventListener('click', (event) => {
  event.preventDefault();
  main.focus();
});
showKey();
show();
announce('');

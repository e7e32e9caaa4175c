/**
 * The table list and each table's Settings tab.
 */
import { ask, pathOf } from './api.js';
import { field, h, replace, table } from './dom.js';
import { bytes, digest, plain } from './text.js';
import { address, attempt, heading, section, tableAddress } from './ui.js';

/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** The list shows a filter field if there are more tables than this. */
const MANY_TABLES = 12;

/** @param {Table} definition */
function row(definition) {
  const {
    name,
    n,
    r,
    w,
    reconciler,
    sort_keys: sorted,
    changes,
    expire_after: expires,
    consistency,
  } = definition;
  const also = [
    definition.api === 'dynamodb' && 'DynamoDB API',
    consistency === 'strict' && 'strict',
    sorted && 'sort keys',
    expires && `TTL ${expires}`,
    changes && `change feed ${changes}`,
  ].filter(Boolean);
  // A key without the right to observe sees the names only.
  const copies = n === undefined ? '–' : `${n} · ${r} · ${w}`;
  return [
    h('a', { href: tableAddress(name) }, plain(name)),
    n === undefined ? '–' : reconciler && reconciler !== 'none' ? reconciler : 'nobody',
    copies,
    also.join(', ') || '–',
  ];
}

/** @param {View} view */
export function showTables({ main, signal }) {
  const place = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  replace(main, heading('Tables'), place);
  void attempt(place, 'Failed to load tables', async () => {
    /** @type {{ tables: Table[] }} */
    const { tables } = await ask('v1/tables', { signal });
    if (tables.length === 0) {
      replace(place, h('p', {}, 'No tables yet. Create one with “kinfold table set NAME”.'));
      return;
    }
    const list = h('div');
    const columns = [
      { title: 'Table' },
      { title: 'Reconciler' },
      { title: 'Copies · r · w' },
      { title: 'Also', wide: true },
    ];
    /** @param {string} wanted */
    const show = (wanted) => {
      const fitting = tables.filter(({ name }) => name.toLowerCase().includes(wanted));
      replace(list, table('Tables', columns, fitting.map(row)));
    };
    const filter = h('input', { id: 'filter', type: 'search', autocomplete: 'off' });
    filter.addEventListener('input', () => show(filter.value.toLowerCase()));
    replace(place, tables.length > MANY_TABLES && field('Filter tables', filter), list);
    show('');
  });
}

/**
 * Renders the breadcrumbs, heading and tabs that all of a table's pages share.
 * @param {string} name the table name, not percent-encoded
 * @param {string} part
 * @param {...import('./dom.js').Child} beside
 */
export function tableHeading(name, part, ...beside) {
  const path = ['tables', encodeURIComponent(name)];
  const tabs = /** @type {[string, string][]} */ ([
    ['Items', address(path)],
    ['Indexes', address([...path, 'indexes'])],
    ['Changes', address([...path, 'changes'])],
    ['Settings', address([...path, 'settings'])],
  ]);
  const links = tabs.map(([title, href]) =>
    h('a', { href, 'aria-current': title === part ? 'page' : null }, title),
  );
  return h(
    'div',
    {},
    h('p', { class: 'crumbs' }, h('a', { href: address(['tables']) }, 'Tables'), ' /'),
    heading(plain(name), ...beside),
    h('nav', { 'aria-label': `Table ${name}`, class: 'tabs' }, ...links),
  );
}

/**
 * Fetches the description of each table setting from the OpenAPI document.
 * @param {AbortSignal} signal
 * @returns {Promise<{ [setting: string]: { description?: string, default?: unknown } }>}
 */
async function meanings(signal) {
  const document = await ask('openapi.json', { signal });
  const schema = document.components?.schemas?.TableWithWarnings ?? {};
  return schema.properties ?? {};
}

/**
 * @param {string} setting
 * @param {unknown} value
 */
function shown(setting, value) {
  if (value === null || value === undefined) return h('span', { class: 'muted' }, 'not set');
  if (typeof value === 'boolean') return value ? 'yes' : 'no';
  if (setting === 'max_value_bytes' && typeof value === 'number') return bytes(value);
  if (setting === 'indexes' || setting === 'schema') return h('code', {}, JSON.stringify(value));
  if (typeof value === 'object') {
    const limits = Object.entries(value).map(([name, limit]) => `${name} ${limit}`);
    return limits.join(', ');
  }
  return plain(String(value));
}

/** @param {View} view */
export function showSettings({ main, path, signal }) {
  const name = decodeURIComponent(path[1] ?? '');
  const place = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  replace(main, tableHeading(name, 'Settings'), place);
  void attempt(place, 'Failed to load settings', async () => {
    const [definition, known] = await Promise.all([
      /** @type {Promise<Table>} */ (ask(pathOf(name), { signal })),
      meanings(signal),
    ]);
    const { folds_with: module } = definition;
    const settings = Object.keys(known).filter((one) => !['name', 'warnings'].includes(one));
    const rows = settings.map((setting) => [
      h('code', {}, setting),
      shown(setting, definition[setting]),
      known[setting]?.description ?? '',
    ]);
    const columns = [
      { title: 'Setting' },
      { title: 'Value' },
      { title: 'Description', wide: true },
    ];
    replace(
      place,
      module &&
        h(
          'p',
          {},
          'Reconciler: ',
          h(
            'a',
            { href: address(['playground', encodeURIComponent(module.reconciler)]) },
            module.reconciler,
          ),
          ', version ',
          digest(module.digest),
          module.pinned ? ' (pinned).' : '.',
        ),
      section(
        'Settings',
        table('Settings', columns, rows),
        h(
          'p',
          { class: 'muted' },
          'To change a setting, see ',
          h('code', {}, `kinfold table set ${name} --help`),
        ),
      ),
    );
  });
}

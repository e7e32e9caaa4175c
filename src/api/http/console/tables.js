/**
 * The table list and each table's Settings tab.
 */
import { fetchJson, fetchTables, apiPath } from './api.js';
import { openCreateTableDialog } from './create-table.js';
import { announce, field, h, replace, statusBadge, table } from './dom.js';
import { openQuorumDialog } from './quorums.js';
import { formatBytes, digest, renderDescription, renderText } from './text.js';
import { routeUrl, runOrShowError, heading, section, tableUrl } from './ui.js';

/** @typedef {import('./types.js').Table} Table */
/** @typedef {import('./ui.js').View} View */

/** The list shows a filter field if there are more tables than this. */
const FILTER_THRESHOLD = 12;

/**
 * Returns the cells of one row in the table list.
 * @param {Table} definition
 */
function tableRow(definition) {
  const { name, n, r, w, reconciler, changes, history, expire_after: ttl, indexes = {} } = definition;
  const link = h('a', { href: tableUrl(name) }, renderText(name));
  const isStrict = definition.consistency === 'strict';
  const settings = [
    definition.api === 'dynamodb' && 'DynamoDB API',
    definition['read_only'] === true && 'read-only',
    definition.sort_keys && 'sort keys',
    ttl && `TTL ${ttl}`,
    changes && `change feed ${changes}`,
    history && (history === true ? 'history' : `history ${history}`),
    (definition.deletion_protection || definition.schema?.is_protected) && 'deletion protection',
    'json_schema' in definition && 'JSON Schema',
    typeof definition['validator'] === 'string' && `validator ${definition['validator']}`,
  ].filter(Boolean);
  const indexNames = Object.keys(indexes).join(', ');
  return [
    link,
    isStrict ? 'strict' : 'eventual',
    reconciler && reconciler !== 'none'
      ? h('a', { href: routeUrl(['modules', encodeURIComponent(reconciler)]) }, reconciler)
      : 'none',
    isStrict ? 'Raft' : n === undefined ? '–' : `N=${n} R=${r} W=${w}`,
    indexNames ? h('a', { href: `${tableUrl(name)}/indexes` }, renderText(indexNames)) : '–',
    settings.join(', ') || '–',
  ];
}

/**
 * Renders the confirmation of a table's creation or change, with the node's warnings.
 * @param {string} verb
 * @param {import('./create-table.js').CreatedTable} result
 */
function renderOutcome(verb, { name, warnings = [] }) {
  return h(
    'div',
    { class: 'problem info' },
    h('p', { class: 'title' }, `${verb} table `, h('a', { href: tableUrl(name) }, name), '.'),
    ...warnings.map((warning) =>
      h('p', {}, statusBadge('warn', 'Warning:'), ' ', renderDescription(warning)),
    ),
  );
}

/** @param {View} view */
export function showTables({ main, signal }) {
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const outcome = h('div');
  const create = () =>
    runOrShowError(outcome, 'Failed to load the modules', async () => {
      await openCreateTableDialog(signal, (created) => {
        replace(outcome, renderOutcome('Created', created));
        announce(outcome.textContent ?? '');
        showTableList(container, signal);
      });
      replace(outcome);
    });
  const buttons = h('div', { class: 'buttons' }, h('button', { onclick: create }, 'Create table…'));
  replace(main, heading('Tables'), buttons, outcome, container);
  showTableList(container, signal);
}

/**
 * @param {Element} container
 * @param {AbortSignal} signal
 */
function showTableList(container, signal) {
  void runOrShowError(container, 'Failed to load tables', async () => {
    const tables = await fetchTables(signal);
    if (tables.length === 0) {
      replace(container, h('p', {}, 'No tables yet.'));
      return;
    }
    const list = h('div');
    const columns = [
      { title: 'Table' },
      { title: 'Type' },
      { title: 'Reconciler' },
      { title: 'Replication', wide: true },
      { title: 'Indexes' },
      { title: 'Settings' },
    ];
    /** @param {string} searchText */
    const show = (searchText) => {
      const matching = tables.filter(({ name }) => name.toLowerCase().includes(searchText));
      replace(list, table('Tables', columns, matching.map(tableRow)));
    };
    const filter = h('input', { id: 'filter', type: 'search', autocomplete: 'off' });
    filter.addEventListener('input', () => show(filter.value.toLowerCase()));
    replace(container, tables.length > FILTER_THRESHOLD && field('Filter tables', filter), list);
    show('');
  });
}

/**
 * Renders the breadcrumbs, heading and tabs that all of a table's pages share.
 * @param {string} name the table name, not percent-encoded
 * @param {string} activeTab
 * @param {...import('./dom.js').Child} extras
 */
export function tableHeading(name, activeTab, ...extras) {
  const path = ['tables', encodeURIComponent(name)];
  const tabs = /** @type {[string, string][]} */ ([
    ['Items', routeUrl(path)],
    ['Indexes', routeUrl([...path, 'indexes'])],
    ['Changes', routeUrl([...path, 'changes'])],
    ['History', routeUrl([...path, 'history'])],
    ['Hot keys', routeUrl([...path, 'hot-keys'])],
    ['Settings', routeUrl([...path, 'settings'])],
  ]);
  const links = tabs.map(([title, href]) =>
    h('a', { href, 'aria-current': title === activeTab ? 'page' : null }, title),
  );
  return h(
    'div',
    {},
    h('p', { class: 'crumbs' }, h('a', { href: routeUrl(['tables']) }, 'Tables'), ' /'),
    heading(renderText(name), ...extras),
    h('nav', { 'aria-label': `Table ${name}`, class: 'tabs' }, ...links),
  );
}

/**
 * Fetches the description of each table setting from the OpenAPI document.
 * @param {AbortSignal} signal
 * @returns {Promise<{ [setting: string]: { description?: string, default?: unknown } }>}
 */
async function fetchSettingSchemas(signal) {
  const document = await fetchJson('openapi.json', { signal });
  const schema = document.components?.schemas?.TableWithWarnings ?? {};
  return schema.properties ?? {};
}

/**
 * @param {string} setting
 * @param {unknown} value
 */
function renderSetting(setting, value) {
  if (value === null || value === undefined) return h('span', { class: 'muted' }, 'not set');
  if (setting === 'json_schema') {
    const schema = renderText(JSON.stringify(value, null, 2), { lines: true });
    return h('pre', { class: 'value', tabindex: '0' }, schema);
  }
  if (setting === 'validator' && typeof value === 'string') {
    return h('a', { href: routeUrl(['modules', encodeURIComponent(value)]) }, value);
  }
  if (typeof value === 'boolean') return value ? 'yes' : 'no';
  if (setting === 'max_value_bytes' && typeof value === 'number') return formatBytes(value);
  if (setting === 'indexes' || setting === 'schema') return h('code', {}, JSON.stringify(value));
  if (typeof value === 'object') {
    const limits = Object.entries(value).map(([name, limit]) => `${name} ${limit}`);
    return limits.join(', ');
  }
  return renderText(String(value));
}

/** @param {View} view */
export function showSettings({ main, path, signal }) {
  const name = decodeURIComponent(path[1] ?? '');
  const container = h('div', {}, h('p', { class: 'muted' }, 'Loading…'));
  const outcome = h('div');
  replace(main, tableHeading(name, 'Settings'), outcome, container);
  const onChanged = (/** @type {string[]} */ warnings) => {
    replace(outcome, renderOutcome('Changed', { name, warnings }));
    announce(outcome.textContent ?? '');
    void runOrShowError(container, 'Failed to load settings', load);
  };
  const load = async () => {
    const [definition, schemas] = await Promise.all([
      /** @type {Promise<Table>} */ (fetchJson(apiPath(name), { signal })),
      fetchSettingSchemas(signal),
    ]);
    const { folds_with: module } = definition;
    const settings = Object.keys(schemas).filter(
      (setting) => !['name', 'warnings'].includes(setting),
    );
    const rows = settings.map((setting) => [
      h('code', {}, setting),
      renderSetting(setting, definition[setting]),
      renderDescription(schemas[setting]?.description ?? ''),
    ]);
    const columns = [
      { title: 'Setting' },
      { title: 'Value' },
      { title: 'Description', wide: true },
    ];
    replace(
      container,
      module &&
        h(
          'p',
          {},
          'Reconciler: ',
          h(
            'a',
            { href: routeUrl(['modules', encodeURIComponent(module.reconciler)]) },
            module.reconciler,
          ),
          ', version ',
          digest(module.digest),
          module.pinned ? ' (pinned).' : '.',
        ),
      definition.consistency !== 'strict' &&
        h(
          'div',
          { class: 'buttons' },
          h('button', { onclick: () => openQuorumDialog(definition, onChanged) }, 'Change n, r and w…'),
        ),
      section(
        'Settings',
        table('Settings', columns, rows, { class: 'settings' }),
        h(
          'p',
          { class: 'muted' },
          'To change another setting, see ',
          h('code', {}, `kinfold table set ${name} --help`),
        ),
      ),
    );
  };
  void runOrShowError(container, 'Failed to load settings', load);
}

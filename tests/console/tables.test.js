/** Tests the pages for tables, items, indexes, change feeds and histories. */
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { accessibilityViolations, launch, open, tabTo } from './browser.js';
import { send, waitUntilHealthy, start, until } from './cluster.js';

let cluster;
let browser;
let a;
let b;
const MARKUP = '<img src=x onerror=alert(1)>';

before(async () => {
  cluster = await start();
  browser = await launch();
  [a, b] = cluster.nodes;
  await waitUntilHealthy(cluster);
  const tables = {
    raw: {},
    sorted: { sort_keys: true },
    baskets: { reconciler: 'cart-union', check_values: true, changes: '1h' },
    counters: { reconciler: 'pn-counter' },
    many: {},
    stock: { consistency: 'strict', reconciler: 'counter', deletion_protection: true },
    users: { consistency: 'strict', indexes: { by_city: '/city', by_email: '/email' } },
    locks: { consistency: 'strict', json_schema: { maxProperties: 9 } },
    prices: { consistency: 'strict', history: '1h' },
    sales: {
      consistency: 'strict',
      sort_keys: true,
      indexes: {
        by_city: '/city',
        by_day: ['/city', '/day'],
        by_total: { keys: ['/total'], within: true },
        by_city_total: { keys: ['/city', '/total'], within: true },
      },
    },
  };
  for (const [name, table] of Object.entries(tables)) {
    await send(a, 'PUT', `v1/tables/${name}`, table);
  }
  for (const node of cluster.nodes) {
    await until('all nodes know the tables', async () => {
      const { tables: listed } = await (await send(node, 'GET', 'v1/tables')).json();
      return listed.length === Object.keys(tables).length;
    });
  }
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const itemPath = (table, key) => `v1/tables/${table}/items/${encodeURIComponent(key)}`;

/** Returns the text of a table's body, as one array of cells for each row. */
const cellTexts = (table) =>
  table
    .locator('tbody tr')
    .evaluateAll((rows) => rows.map((row) => [...row.cells].map((cell) => cell.textContent)));

/** Asserts that the page is accessible and has created no element from `MARKUP`. */
async function assertAccessibleAndEscaped(page) {
  assert.deepEqual(await accessibilityViolations(page), []);
  assert.equal(await page.locator('img').count(), 0);
}

test('the table list shows the type, reconciler and indexes of each table', async () => {
  const { page, check } = await open(browser, a, '#/tables');
  await page.getByRole('table', { name: 'Tables' }).waitFor();
  const expected = {
    raw: ['eventual', 'none', 'N=3 R=quorum W=quorum', '–', '–'],
    baskets: ['eventual', 'cart-union', 'N=3 R=quorum W=quorum', '–', 'change feed 1h'],
    stock: ['strict', 'counter', 'Raft', '–', 'deletion protection'],
    users: ['strict', 'none', 'Raft', 'by_city, by_email', '–'],
    locks: ['strict', 'none', 'Raft', '–', 'JSON Schema'],
    prices: ['strict', 'none', 'Raft', '–', 'history 1h'],
  };
  for (const [name, cells] of Object.entries(expected)) {
    const row = page.getByRole('row').filter({ has: page.getByRole('rowheader', { name }) });
    assert.deepEqual(await row.getByRole('cell').allTextContents(), cells, name);
  }
  await page.getByRole('link', { name: 'by_city, by_email' }).click();
  await page.getByRole('table', { name: 'Indexes' }).waitFor();
  await page.goBack();
  await page.getByRole('link', { name: 'counter', exact: true }).click();
  await page.getByText('Used by stock.').waitFor();
  await check();
});

test('the settings show the JSON Schema', async () => {
  const { page, check } = await open(browser, a, '#/tables/locks/settings');
  const schema = await page.getByRole('table', { name: 'Settings' }).locator('pre').textContent();
  assert.deepEqual(JSON.parse(schema), { maxProperties: 9 });
  await check();
});

test('the settings format code in descriptions and keep each name on one line', async () => {
  const { page, check } = await open(browser, a, '#/tables/sales/settings');
  const table = page.getByRole('table', { name: 'Settings' });
  await table.waitFor();
  assert.doesNotMatch(await table.textContent(), /`/u);
  const description = table.getByRole('row', { name: /^reconciler none/u }).locator('td code');
  assert.deepEqual(await description.allTextContents(), ['none']);
  for (const width of [1400, 800, 400]) {
    await page.setViewportSize({ width, height: 900 });
    const wrapped = await table
      .locator('th code')
      .evaluateAll((names) =>
        names.filter((name) => name.getClientRects().length > 1).map((name) => name.textContent),
      );
    assert.deepEqual(wrapped, [], `at ${width} pixels`);
  }
  await check();
});

test('a strict table has no Siblings column, and an item shows each replica’s role', async () => {
  await send(a, 'PUT', itemPath('users', 'ada'), { city: 'London' });
  const { page, check } = await open(browser, a, '#/tables/users');
  const items = page.getByRole('table', { name: 'Items in users' });
  await items.waitFor();
  const titles = await items.getByRole('columnheader').allTextContents();
  assert.deepEqual(titles, ['Key', 'Value', 'Last modified']);
  assert.equal(await items.getByRole('cell').count(), 2);
  await items.getByRole('link', { name: 'ada' }).click();
  const group = page.getByRole('table', { name: 'Raft group' });
  await group.waitFor();
  const roles = await group.getByRole('cell').allTextContents();
  assert.deepEqual(roles.sort(), ['follower', 'follower', 'leader']);
  await check();
});

test('hot keys are shown literally, with the missing nodes', async () => {
  const { page, check } = await open(browser, b, '#/tables/counters/settings');
  await page.getByRole('link', { name: 'Hot keys' }).click();
  await page.getByText('No hot keys').waitFor();
  const key = { reads_per_second: 1234.56, writes_per_second: 0, partition: 7, primaries: ['a'] };
  const json = {
    keys: [
      { ...key, partition_key: `${MARKUP}\u202e`, leader: 'c' },
      { ...key, partition_key_base64: '/wA=', leader: null },
      { ...key, partition_key: '42', dynamodb_key: { id: { N: '42' } }, leader: 'a' },
    ],
    unreachable_nodes: ['c'],
    outdated_nodes: [],
  };
  await page.route('**/hot-keys', (route) => route.fulfill({ json }));
  await page.getByRole('button', { name: 'Refresh' }).click();
  await page.getByText('Node c is unreachable').waitFor();
  const keys = await page.getByRole('rowheader').allTextContents();
  assert.deepEqual(keys, [`${MARKUP}\\u{202e}`, 'ff 00', '{"id":{"N":"42"}}']);
  const cells = await page.getByRole('row').nth(1).getByRole('cell').allTextContents();
  assert.deepEqual(cells, ['1,234.6', '0.0', '7', 'c']);
  await check();
});

test('editing a strict item fails after a concurrent write', async () => {
  await send(a, 'PUT', itemPath('locks', 'door'), { by: 'Ada' });
  const { page, check } = await open(browser, b, '#/tables/locks/items/door');
  await page.getByText('Latest committed value').first().waitFor();
  await page.getByRole('button', { name: 'Edit…' }).click();
  await page.getByLabel('Value').fill('{"by": "me"}');
  await send(a, 'PUT', itemPath('locks', 'door'), { by: 'Bob' });
  await page.getByRole('button', { name: 'Save', exact: true }).click();
  await page.getByText('Another client changed the item.').waitFor();
  const stored = await (await send(a, 'GET', itemPath('locks', 'door'))).json();
  assert.deepEqual(stored, { by: 'Bob' });
  await check();
});

test('tables and items can be navigated with the keyboard and the back button', async () => {
  await send(a, 'PUT', itemPath('raw', 'alice'), { name: 'Alice' });
  const { page, check } = await open(browser, a);
  await tabTo(page, page.getByRole('link', { name: 'Tables' }));
  await page.keyboard.press('Enter');
  const heading = page.getByRole('heading', { level: 1 });
  await until('the heading has the focus', () =>
    heading.evaluate(
      (element) => element.textContent === 'Tables' && element === document.activeElement,
    ),
  );
  await page.getByRole('table', { name: 'Tables' }).waitFor();
  await tabTo(page, page.getByRole('link', { name: 'raw', exact: true }));
  await page.keyboard.press('Enter');
  const key = page.getByLabel('Key', { exact: true });
  await key.waitFor();
  await tabTo(page, key);
  await page.keyboard.type('alice');
  await page.keyboard.press('Enter');
  await page.getByText('Single value, no conflict').first().waitFor();
  assert.match(await page.locator('pre').first().innerText(), /"name": "Alice"/u);
  assert.equal(await page.title(), 'alice · kinfold');
  await page.goBack();
  await page.getByRole('table', { name: 'Items in raw' }).waitFor();
  await page.goBack();
  await page.getByRole('table', { name: 'Tables' }).waitFor();
  await check();
});

test('HTML and invisible characters in keys and values are escaped', async () => {
  const keys = [
    MARKUP,
    '<script>alert(2)</script>',
    'a\u202eb',
    'nul\0',
    'a/b?c#d',
    '"><b>',
    'é 🛒',
    '.',
    '..',
  ];
  for (const key of keys) {
    const put = { table: 'raw', partition_key: key, value: `${MARKUP}<b>${key}` };
    await send(a, 'POST', 'v1/batch', { requests: [{ put }] });
  }
  await send(a, 'PUT', itemPath('raw', 'page'), MARKUP, { 'Content-Type': 'text/html' });
  const { page, check } = await open(browser, a, '#/tables/raw');
  const table = page.getByRole('table', { name: 'Items in raw' });
  await page
    .getByText(/^\d+ items\.$/u)
    .first()
    .waitFor();
  assert.equal(await page.locator('main img, main script, main b').count(), 0);
  assert.match(await table.innerText(), /a\\u\{202e\}b/u);
  const links = table.getByRole('link');
  const count = await links.count();
  assert.equal(count >= keys.length, true);
  for (let index = 0; index < count; index += 1) {
    const link = links.nth(index);
    await link.waitFor();
    const name = await link.textContent();
    await link.click();
    await page.getByRole('heading', { name: 'Read result' }).waitFor();
    assert.equal(await page.getByRole('heading', { level: 1 }).textContent(), name);
    assert.match(await page.locator('main').innerText(), /alert\(1\)|Alice/u);
    assert.equal(await page.locator('main img, main script, main b').count(), 0);
    await page.goBack();
    await page
      .getByText(/^\d+ items\.$/u)
      .first()
      .waitFor();
  }
  await check();
});

test('saving an edit keeps a TTL that was changed while the dialog was open', async () => {
  const path = itemPath('raw', 'order');
  await send(a, 'PUT', `${path}?expires=1h`, { paid: false });
  const { page, check } = await open(browser, a, '#/tables/raw/items/order');
  await page.getByRole('button', { name: 'Edit…' }).click();
  await page.getByLabel('Value').fill('{"note": "ring twice"}');
  const context = (await send(a, 'GET', path)).headers.get('Kinfold-Context');
  await send(a, 'PUT', `${path}?expires=never`, { paid: true }, { 'Kinfold-Context': context });
  await page.getByRole('button', { name: 'Save', exact: true }).click();
  await page.getByRole('dialog').waitFor({ state: 'hidden' });
  const { siblings } = await (await send(a, 'GET', `${path}?siblings=true`)).json();
  assert.deepEqual(
    siblings.map(({ expires }) => expires),
    [undefined, undefined],
  );
  await check();
});

test('siblings are listed with their origin and can be resolved', async () => {
  await send(a, 'PUT', itemPath('raw', 'note'), { text: 'left' });
  await send(b, 'PUT', itemPath('raw', 'note'), { text: 'right' });
  const { page, check } = await open(browser, a, '#/tables/raw/items/note');
  await page.getByText('Conflict: the table has no reconciler').first().waitFor();
  const siblings = page.getByRole('listitem').filter({ hasText: 'Written via' });
  assert.equal(await siblings.count(), 2);
  await siblings
    .filter({ hasText: 'right' })
    .getByRole('button', { name: 'Resolve with this value…' })
    .click();
  const dialog = page.getByRole('dialog', { name: 'Edit item' });
  await dialog.getByText('Replaces the 2 siblings').waitFor();
  const value = dialog.getByLabel('Value');
  await value.fill('{"text": "both"');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await dialog.getByText('Invalid JSON').waitFor();
  await value.fill('{"text": "both", "n": 12345678901234567890}');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await page.getByText('Single value, no conflict').first().waitFor();
  // The long number keeps its precision on the page and in the edit dialog.
  await page.getByText('12345678901234567890').first().waitFor();
  await page.getByRole('button', { name: 'Edit…' }).click();
  assert.match(await dialog.getByLabel('Value').inputValue(), /12345678901234567890/u);
  await page.keyboard.press('Escape');
  await dialog.waitFor({ state: 'detached' });
  assert.equal((await send(b, 'GET', itemPath('raw', 'note'))).status, 200);

  await page.getByRole('button', { name: 'Delete…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
  await page.getByText('Deleted or expired').first().waitFor();
  await check();
});

test('the conflicts of a JSON document are resolved one at a time', async () => {
  await send(a, 'PUT', 'v1/tables/players', { reconciler: 'json' });
  const path = itemPath('players', 'ada');
  const save = (document, headers) =>
    fetch(`${a.url}/${path}`, { method: 'PUT', headers, body: JSON.stringify(document) });
  const created = await save({ home: { city: 'Rome' }, name: 'A', pet: 'cat' });
  const context = { 'Kinfold-Context': created.headers.get('Kinfold-Context') };
  await save({ home: { city: 'Oslo' }, name: '<b>Ada</b>' }, context);
  await save({ name: 'Anne', pet: 'dog' }, context);

  const { page, check } = await open(browser, a, '#/tables/players/items/ada');
  const choice = (text) => page.getByRole('listitem').filter({ hasText: text }).first();
  for (const [count, text] of [
    ['3 conflicts', '<b>Ada</b>'],
    ['2 conflicts', 'The value was removed.'],
    ['1 conflict', 'The value was removed.'],
  ]) {
    await page.getByRole('heading', { name: count }).waitFor();
    await choice(text).getByRole('button').click();
    await page.getByRole('dialog').getByRole('button', { name: /Save|Remove/u }).click();
  }
  await page.getByRole('heading', { name: '1 conflict' }).waitFor({ state: 'detached' });
  assert.deepEqual(await (await fetch(`${a.url}/${path}`)).json(), { name: '<b>Ada</b>' });
  await check();
});

test('a sibling names the replicas that were not read', async () => {
  await send(a, 'PUT', `${itemPath('raw', 'everywhere')}?w=3`, 1);
  const { page, check } = await open(browser, a, '#/tables/raw/items/everywhere');
  const storedOn = page.locator('dt:text-is("Stored on") + dd');
  assert.match(await storedOn.textContent(), /^\w, \w \(not read: \w\)$/u);
  await page.getByRole('link', { name: 'Read from all replicas' }).click();
  await storedOn.filter({ hasText: /^\w, \w, \w$/u }).waitFor();
  await check();
});

test('the item list says that it is loading', async () => {
  const { page, check } = await open(browser, a);
  const scan = '**/v1/tables/raw/items?*';
  await page.route(scan, () => {});
  await Promise.all([page.waitForRequest(scan), page.goto(`${a.page}/console#/tables/raw`)]);
  assert.match(await page.locator('main').innerText(), /Loading…/u);
  await check();
});

test('items are paginated and can be searched by key prefix', async () => {
  const requests = Array.from({ length: 120 }, (_, index) => ({
    put: {
      table: 'many',
      partition_key: `${index % 40 === 0 ? 'rare' : 'user'}-${index}`,
      value: index,
    },
  }));
  await send(a, 'POST', 'v1/batch', { requests });
  const { page, check } = await open(browser, a, '#/tables/many');
  const rows = page.getByRole('table', { name: 'Items in many' }).locator('tbody').getByRole('row');
  const seen = new Set();
  for (const expected of [50, 50, 20]) {
    const names = await until(`${expected} new items`, async () => {
      const names = await rows.getByRole('link').allTextContents();
      return names.length === expected && names.every((name) => !seen.has(name)) && names;
    });
    for (const name of names) seen.add(name);
    if (expected === 50) await page.getByRole('link', { name: 'Next page' }).click();
  }
  assert.equal(seen.size, 120);
  await page.goBack();
  await until('the previous page', async () => (await rows.count()) === 50);
  await page.getByLabel('Key', { exact: true }).fill('rare');
  await page.getByRole('button', { name: 'Search by key prefix' }).click();
  await page.getByText('3 items.').first().waitFor();
  const found = await rows.getByRole('link').allTextContents();
  assert.deepEqual(found.sort(), ['rare-0', 'rare-40', 'rare-80']);
  await check();
});

test('items with sort keys are listed by partition key and prefix', async () => {
  for (const sort of ['2026-01', '2026-02', '2027-01']) {
    await send(a, 'PUT', `v1/tables/sorted/items/al%20ice/${sort}`, { sort });
  }
  const { page, check } = await open(browser, a, '#/tables/sorted');
  await page.getByLabel('Partition key').fill('al ice');
  await page.getByLabel('Sort key prefix').fill('2026-');
  await page.getByRole('button', { name: 'Query' }).click();
  await page.getByText('2 items with partition key al ice.').first().waitFor();
  await page.getByRole('link', { name: 'al ice / 2026-02' }).click();
  await page.getByText('Single value, no conflict').first().waitFor();
  await check();
});

test('a value rejected by the module shows the reason and can be corrected', async () => {
  const { page, check } = await open(browser, a, '#/tables/baskets');
  await page.getByRole('button', { name: 'Create item…' }).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await dialog.getByText('Enter an item key.').waitFor();
  await dialog.getByLabel('Key', { exact: true }).fill('bob');
  await dialog.getByLabel('Value').fill('"no basket"');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await dialog.getByText('the write failed validation').waitFor();
  await dialog.getByLabel('Value').fill('{"fig": 2}');
  await dialog.getByLabel('TTL or expiry time').fill('2h');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await page.getByText('Single value, no conflict').first().waitFor();
  await page
    .getByText(/ in [12] h/u)
    .first()
    .waitFor();
  await check();
});

test('operations can be applied to a data type', async () => {
  const { page, check } = await open(browser, a, '#/tables/counters/items/visits');
  await page.getByText('Item not found').first().waitFor();
  const button = page.getByRole('button', { name: 'Apply operation…' });
  await button.click();
  const dialog = page.getByRole('dialog');
  await dialog.getByRole('textbox').fill('{"steal": 1}');
  await dialog.getByRole('button', { name: 'Apply' }).click();
  await dialog.getByText('the reconciler rejected the operation').waitFor();
  await dialog.getByRole('textbox').fill('{"add": 42}');
  await dialog.getByRole('button', { name: 'Apply' }).click();
  await page.getByText('Single state, no conflict').first().waitFor();
  assert.equal(await page.locator('pre').first().innerText(), '42');
  await check();
});

test('a long value is truncated until it is expanded', async () => {
  await send(a, 'PUT', itemPath('raw', 'long'), { text: 'lorem ipsum '.repeat(80_000) });
  const { page, check } = await open(browser, a, '#/tables/raw/items/long');
  const value = page.locator('pre').first();
  await value.waitFor();
  assert.equal((await value.textContent()).length < 30_000, true);
  await page
    .getByRole('button', { name: /Show all \(/u })
    .first()
    .click();
  assert.equal((await value.textContent()).length > 900_000, true);
  await check();
});

test('the change feed updates live and catches up after a pause', async () => {
  const { page, check } = await open(browser, b, '#/tables/baskets/changes');
  await page.getByText('No changes yet').waitFor();
  const list = page.getByRole('list', { name: 'Changes, newest first' });
  await send(a, 'PUT', itemPath('baskets', 'carla'), { nut: 1 });
  await list.getByRole('link', { name: 'carla' }).waitFor();
  await page.getByRole('button', { name: 'Pause' }).click();
  await page.getByText('Paused').waitFor();
  await send(a, 'PUT', itemPath('baskets', 'dora'), { nut: 1 });
  await page.getByRole('button', { name: 'Resume' }).click();
  await list.getByRole('link', { name: 'dora' }).waitFor();
  await check();
});

test('the change feed can be enabled from the console', async () => {
  const { page, check } = await open(browser, a, '#/tables/sorted/changes');
  await page.getByRole('button', { name: 'Enable change feed…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Enable' }).click();
  await page.getByText('No changes yet').waitFor();
  await page.getByRole('link', { name: 'Settings' }).click();
  await page.getByRole('row', { name: /^changes 1d/u }).waitFor();
  await check();
});

test('the history shows the old and the new value of each change', async () => {
  const path = itemPath('prices', MARKUP);
  const note = `${MARKUP} ${'long '.repeat(50)}end`;
  await send(a, 'PUT', path, '12345678901234567890');
  await send(a, 'PUT', itemPath('prices', 'tea'), '3');
  const put = { table: 'prices', partition_key: MARKUP, value: note };
  await send(a, 'POST', 'v1/transaction', { requests: [{ put }] });
  await send(a, 'DELETE', path);
  const history = 'v1/tables/prices/changes?every=true&cursor=start';
  const records = await until('the history has all changes', async () => {
    const { items } = await (await send(b, 'GET', history)).json();
    return items.length === 4 && items;
  });

  const { page, check } = await open(
    browser,
    b,
    `#/tables/prices/items/${encodeURIComponent(MARKUP)}`,
  );
  await page.getByRole('link', { name: 'Show history' }).click();
  const table = page.getByRole('table', { name: 'History of prices' });
  await table.waitFor();
  await page.locator('main').getByText(`3 changes with partition key ${MARKUP}, of 4`).waitFor();
  const shortNote = `"${note.slice(0, 159)}…`;
  assert.deepEqual(
    (await cellTexts(table)).map(([key, , ...change]) => [key, ...change]),
    [
      [MARKUP, 'created', '–', '12345678901234567890'],
      [MARKUP, 'updated', '12345678901234567890', shortNote],
      [MARKUP, 'deleted', shortNote, '–'],
    ],
  );
  await assertAccessibleAndEscaped(page);

  await table.getByRole('button', { name: 'updated' }).click();
  const dialog = page.getByRole('dialog', { name: 'Item updated' });
  const values = await dialog.locator('pre').allTextContents();
  assert.deepEqual(values, ['12345678901234567890', JSON.stringify(note)]);
  await dialog.getByText(records.find(({ transaction }) => transaction).transaction).waitFor();
  await assertAccessibleAndEscaped(page);
  await dialog.getByRole('button', { name: 'Close' }).click();

  await page.getByLabel('Partition key').fill('');
  await page.getByRole('button', { name: 'Filter' }).click();
  await table.getByRole('link', { name: 'tea' }).waitFor();

  // Rows are sorted by time, but an item's changes keep their order if a clock has moved backwards.
  const skewed = records.map((record) => {
    if (record.partition_key === 'tea') return { ...record, written_at: '2001-01-01T00:00:00Z' };
    return record.deleted ? { ...record, written_at: '2000-01-01T00:00:00Z' } : record;
  });
  skewed.sort((left, right) => (left.partition_key === 'tea') - (right.partition_key === 'tea'));
  await page.route('**/changes?*', (route) => {
    const items = route.request().url().includes('cursor=start') ? skewed : [];
    return route.fulfill({ json: { items, cursor: 'end' } });
  });
  await page.reload();
  await table.waitFor();
  assert.deepEqual(
    (await cellTexts(table)).map(([key, , kind]) => `${key} ${kind}`),
    ['tea created', `${MARKUP} created`, `${MARKUP} updated`, `${MARKUP} deleted`],
  );
  await check();
});

test('the Changes tab follows the history of a table without a change feed', async () => {
  const { page, check } = await open(browser, b, '#/tables/prices/changes');
  await page.getByText('No changes yet').waitFor();
  await send(a, 'PUT', itemPath('prices', 'figs'), '5');
  const list = page.getByRole('list', { name: 'Changes, newest first' });
  await list.getByRole('link', { name: 'figs' }).waitFor();
  await check();
});

test('the history can be enabled for a strict table, and is paginated', async () => {
  const { page, check } = await open(browser, a, '#/tables/raw/history');
  await page.getByText('Only strict tables can keep one.').waitFor();
  await page.goto(`${a.page}/console#/tables/stock/history`);
  await page.getByRole('button', { name: 'Enable history…' }).click();
  await page.getByLabel('Retention').fill('2h');
  await page.getByRole('dialog').getByRole('button', { name: 'Enable' }).click();
  await page.locator('main').getByText('0 changes.').waitFor();
  for (const node of cluster.nodes) {
    await until('all nodes know the retention', async () => {
      return (await (await send(node, 'GET', 'v1/tables/stock')).json()).history === '2h';
    });
  }

  const keys = Array.from({ length: 60 }, (_, index) => `part-${index}`);
  await Promise.all(
    keys.map((key) => send(a, 'POST', `${itemPath('stock', key)}/operations`, { add: 1 })),
  );
  await until('the history has all changes', async () => {
    const response = await send(a, 'GET', 'v1/tables/stock/changes?every=true&cursor=start');
    return (await response.json()).items.length === keys.length;
  });
  await page.reload();
  const shownKeys = page.getByRole('table', { name: 'History of stock' }).getByRole('rowheader');
  await page.locator('main').getByText('50 changes (more may follow).').waitFor();
  const firstPage = await shownKeys.allTextContents();
  await page.getByRole('link', { name: 'Next page' }).click();
  await page.locator('main').getByText('10 changes (last page).').waitFor();
  assert.deepEqual([...firstPage, ...(await shownKeys.allTextContents())].sort(), keys.sort());

  await page.goto(`${a.page}/console#/tables/stock/history?cursor=nonsense`);
  await page.getByRole('alert').getByText('Start again from the first page.').waitFor();
  await page.getByRole('link', { name: 'First page' }).click();
  await shownKeys.first().waitFor();
  await check();
});

test('a table can be created, and an existing table is never changed', async () => {
  const definition = async (name) => (await send(a, 'GET', `v1/tables/${name}`)).json();
  const baskets = await definition('baskets');
  const { page, check } = await open(browser, a, '#/tables');
  await page.getByRole('button', { name: 'Create table…' }).click();
  const dialog = page.getByRole('dialog', { name: 'Create table' });
  const create = async (name) => {
    await dialog.getByLabel('Name', { exact: true }).fill(name);
    await dialog.getByRole('button', { name: 'Create' }).click();
  };
  const errors = {
    '': 'Enter a table name.',
    '..': 'Browsers cannot use this name',
    [MARKUP]: "a table's name has",
    baskets: 'The table baskets already exists.',
  };
  for (const [name, error] of Object.entries(errors)) {
    await create(name);
    await dialog.getByRole('alert').getByText(error).waitFor();
  }
  assert.deepEqual(await definition('baskets'), baskets);

  await dialog.getByLabel('Type').selectOption('strict');
  await dialog.getByLabel('Items have sort keys').check();
  await dialog.getByLabel('History retention').fill('3d');
  await dialog.getByRole('button', { name: 'Add index' }).click();
  await dialog.getByLabel('Index name').fill('by_day');
  await create('trips');
  await dialog.getByText('Give each index a name and a lookup field.').waitFor();
  await dialog.getByLabel('Lookup field').fill('/city');
  await dialog.getByLabel('Sort field').fill('/day');
  await dialog.getByLabel('Default TTL').fill(MARKUP);
  await create('trips');
  await dialog.getByRole('alert').getByText('expire_after').waitFor();
  await assertAccessibleAndEscaped(page);
  await dialog.getByLabel('Default TTL').fill('30d');
  await create('trips');
  await page.getByRole('rowheader', { name: 'trips' }).waitFor();
  const trips = await definition('trips');
  assert.deepEqual(
    [trips.consistency, trips.sort_keys, trips.history, trips.expire_after, trips.indexes],
    ['strict', true, '3d', '30d', { by_day: ['/city', '/day'] }],
  );

  // Settings of a strict table are dropped if the user switches back to an eventual table.
  await page.getByRole('button', { name: 'Create table…' }).click();
  await dialog.getByLabel('Type').selectOption('strict');
  await dialog.getByLabel('History retention').fill('3d');
  await dialog.getByLabel('Type').selectOption('eventual');
  await dialog.getByLabel('Reconciler').selectOption('cart-union');
  await dialog.getByLabel('Change feed retention').fill('2h');
  await create('wishes');
  await page.getByRole('rowheader', { name: 'wishes' }).waitFor();
  const wishes = await definition('wishes');
  assert.deepEqual([wishes.reconciler, wishes.changes, wishes.n], ['cart-union', '2h', 3]);
  await check();
});

test('n, r and w are set at creation, and changed without any other setting', async () => {
  const definition = async () => (await send(a, 'GET', 'v1/tables/tuned')).json();
  const { page, check } = await open(browser, a, '#/tables');
  await page.getByRole('button', { name: 'Create table…' }).dblclick();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Name', { exact: true }).fill('tuned');
  await dialog.getByLabel('Default TTL').fill('2h');
  await dialog.getByLabel('Replicas (n)').fill('2');
  await dialog.getByLabel('Read quorum (r)').fill('1');
  await dialog.getByLabel('Write quorum (w)').fill('all');
  await dialog.getByRole('button', { name: 'Create' }).click();
  await page.getByRole('cell', { name: 'N=2 R=1 W=all' }).waitFor();

  await page.goto(`${a.page}/console#/tables/tuned/settings`);
  await page.getByRole('button', { name: 'Change n, r and w…' }).click();
  assert.deepEqual(await accessibilityViolations(page), []);
  await send(a, 'PATCH', 'v1/tables/tuned', { w: 1 });
  const before = await definition();
  await dialog.getByLabel('Read quorum (r)').fill('4');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await dialog.getByRole('alert').waitFor();
  assert.deepEqual(await definition(), before);
  await dialog.getByLabel('Replicas (n)').fill('4');
  await dialog.getByRole('button', { name: 'Save' }).click();
  // The cluster has only three nodes.
  await page.getByText('Warning:').first().waitFor();
  await page.getByRole('row', { name: /^n 4/u }).waitFor();
  assert.deepEqual(await definition(), { ...before, n: 4, r: 4 });
  await send(a, 'DELETE', 'v1/tables/tuned?confirm=tuned');
  await check();
});

test('global and local indexes can be queried by range', async () => {
  const day = (index) => new Date(Date.UTC(2025, 11, 30 + index)).toISOString().slice(0, 10);
  const requests = Array.from({ length: 60 }, (_, index) => ({
    put: {
      table: 'sales',
      partition_key: 'ada',
      sort_key: String(index),
      value: { city: index === 9 ? 'Graz' : MARKUP, day: day(index), total: index },
    },
  }));
  await send(a, 'POST', 'v1/batch', { requests });
  const lookup = `v1/tables/sales/indexes/by_day/${encodeURIComponent(JSON.stringify(MARKUP))}`;
  await until('the index has all items', async () => {
    return (await (await send(a, 'GET', lookup)).json()).items.length === 59;
  });
  const { page, check } = await open(browser, a, '#/tables/sales/indexes?index=by_city');
  const keys = page.getByRole('table', { name: 'Items in sales' }).getByRole('rowheader');
  const expectItems = (sortKeys) => {
    const expected = sortKeys.map((key) => `ada / ${key}`).join();
    return until(expected, async () => (await keys.allTextContents()).join() === expected);
  };
  const query = async (inputs) => {
    for (const [label, text] of Object.entries(inputs)) {
      await page.getByRole('textbox', { name: label }).fill(text);
    }
    await page.getByRole('button', { name: 'Query' }).click();
  };

  // An index without a sort field has no range, only a value and a filter.
  await page.getByLabel('Value').waitFor();
  assert.equal(await page.getByRole('textbox').count(), 2);
  await page.locator('#index').selectOption('by_day');
  await query({ Value: MARKUP, From: day(1), To: day(4) });
  await expectItems([1, 2, 3]);
  await assertAccessibleAndEscaped(page);
  await query({ From: '', To: '', Prefix: '2025' });
  await expectItems([0, 1]);

  // The next page keeps the range and the order.
  await page.getByLabel('Descending').check();
  await query({ Prefix: '', From: day(5) });
  await page.getByRole('link', { name: 'Next page' }).click();
  await expectItems([8, 7, 6, 5]);

  // Numbers are compared by value, not as text.
  await page.locator('#index').selectOption('by_total');
  await page.getByLabel('Descending').uncheck();
  await query({ 'Partition key': 'ada', From: '8', To: '11' });
  await expectItems([8, 9, 10]);
  await page.locator('#index').selectOption('by_city_total');
  await query({ Value: MARKUP });
  await expectItems([8, 10]);

  await page.goto(`${a.page}/console#/tables/sales/indexes?index=by_total&partition_key=ada&end=2`);
  await expectItems([0, 1]);
  await check();
});

test('unknown tables and routes show an error', async () => {
  const { page, check } = await open(browser, a, '#/tables/nowhere');
  await page.getByRole('alert').getByText('no table has this name').waitFor();
  await page.goto(`${a.page}/console#/cellar`);
  await page.getByRole('heading', { name: 'Page not found' }).waitFor();
  for (const [route, error] of [
    ['tables/%', 'is not a valid escape'],
    ['tables/sorted/items/only', 'has a partition key and a sort key'],
    ['modules/%FF', 'is not a valid escape'],
    ['tables/raw/items/a/operations', 'has one key'],
    ['tables/raw/items/100%', 'is not a valid escape'],
  ]) {
    await page.goto(`${a.page}/console#/${route}`);
    await page.getByRole('alert').getByText(error).waitFor();
  }
  await check();
});

test('a rejected transaction names the failed condition and can be retried', async () => {
  const { page } = await open(browser, a, '#/tables/locks');
  await page.getByRole('button', { name: 'Run transaction…' }).click();
  await page.getByRole('button', { name: 'Run', exact: true }).click();
  await page.getByText('Nothing was changed. Request 2:').waitFor();
  assert.deepEqual(await accessibilityViolations(page), []);
  await send(b, 'PUT', itemPath('locks', 'other'), {});
  await page.getByRole('button', { name: 'Run', exact: true }).click();
  await page.getByRole('link', { name: 'one', exact: true }).waitFor();
  await page.close();
});

test('a DynamoDB table is read-only and its indexes can be queried', async () => {
  const callDynamoDb = (operation, request) =>
    fetch(a.url, {
      method: 'POST',
      headers: {
        'Content-Type': 'application/json',
        'X-Amz-Target': `DynamoDB_20120810.${operation}`,
      },
      body: JSON.stringify({ TableName: 'orders', ...request }),
    });
  const hash = (AttributeName) => [{ AttributeName, KeyType: 'HASH' }];
  await callDynamoDb('CreateTable', {
    KeySchema: hash('id'),
    AttributeDefinitions: ['id', 'zip'].map((AttributeName) => ({
      AttributeName,
      AttributeType: 'S',
    })),
    GlobalSecondaryIndexes: [
      { IndexName: 'by_zip', KeySchema: hash('zip'), Projection: { ProjectionType: 'ALL' } },
      {
        IndexName: 'multi',
        KeySchema: ['zip', 'id'].flatMap(hash),
        Projection: { ProjectionType: 'ALL' },
      },
    ],
    BillingMode: 'PAY_PER_REQUEST',
  });
  await callDynamoDb('PutItem', { Item: { id: { S: 'first' }, zip: { S: '1010' } } });
  for (const IndexName of ['by_zip', 'multi']) {
    await until('the index has the item', async () => {
      return (await (await callDynamoDb('Scan', { IndexName })).json()).Count === 1;
    });
  }
  const { page, check } = await open(browser, a, '#/tables/orders');
  await page.getByRole('link', { name: 'first' }).waitFor();
  assert.equal(await page.getByRole('button', { name: 'Create item…' }).count(), 0);
  await page.getByRole('link', { name: 'Indexes' }).click();
  await page.getByLabel('Value').fill('1010');
  await page.getByRole('button', { name: 'Query' }).click();
  await page.getByRole('link', { name: 'first' }).waitFor();
  await page.locator('#index').selectOption('multi');
  await page.getByRole('button', { name: 'Query' }).click();
  await page.getByText('must be a JSON array of 2 values').first().waitFor();
  await page.getByLabel('Value').fill('["1010", "first"]');
  await page.getByRole('button', { name: 'Query' }).click();
  await page.getByRole('link', { name: 'first' }).waitFor();
  assert.deepEqual(await accessibilityViolations(page), []);
  await check();
});

test('every view is accessible and fits desktop and mobile screens', async () => {
  await send(a, 'PUT', itemPath('raw', 'two'), { text: 'left' });
  await send(b, 'PUT', itemPath('raw', 'two'), { text: 'right' });
  await send(a, 'PUT', itemPath('prices', 'nuts'), { text: 'long '.repeat(50) });
  const views = {
    '#/cluster?table=raw&key=two': 'Preference list',
    '#/tables': 'Tables',
    '#/tables/raw': 'Items in raw',
    '#/tables/raw/items/two': 'Replicas',
    '#/tables/raw/settings': 'Settings',
    '#/tables/prices/history': 'History of prices',
    '#/tables/sales/indexes?index=by_city_total': 'Indexes',
    '#/modules': 'Modules',
    '#/modules/cart-union': 'Versions',
  };
  const desktop = { colorScheme: 'light' };
  const mobile = { colorScheme: 'dark', viewport: { width: 400, height: 800 } };
  for (const options of [desktop, mobile]) {
    for (const [hash, table] of Object.entries(views)) {
      const { page, check } = await open(browser, a, hash, options);
      await page
        .getByRole('table', { name: table, exact: true })
        .getByRole('rowheader')
        .first()
        .waitFor();
      assert.deepEqual(await accessibilityViolations(page), [], hash);
      const overflow = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
      assert.equal(overflow, 0, `${hash} is wider than the screen`);
      await check();
    }
  }
});

test('the replication page shows the state of each table, pauses, and reports errors', async (t) => {
  const source = await start({ count: 1 });
  t.after(() => source.stop());
  const [origin] = source.nodes;
  await send(origin, 'PUT', 'v1/tables/remote', { n: 1, changes: '1h' });
  const { page, check } = await open(browser, a, '#/replication');
  await page.getByText('pulls no tables').waitFor();
  await send(a, 'PUT', 'v1/replications/west', { from: [origin.url], tables: ['remote'] });
  const row = page.getByRole('row', { name: 'remote' });
  await row.getByText('following').waitFor();
  for (const [verb, state] of Object.entries({ Pause: 'paused', Resume: 'following' })) {
    await page.getByRole('button', { name: `${verb} west` }).click();
    await page.getByRole('dialog').getByRole('button', { name: verb }).click();
    await row.getByText(state).waitFor();
  }
  await source.kill(origin);
  await page.locator('section .problem').waitFor();
  assert.deepEqual(await accessibilityViolations(page), []);
  await check();
});

/** Tests the pages for tables, items, indexes and change feeds. */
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

test('the table list shows the type, reconciler and indexes of each table', async () => {
  const { page, check } = await open(browser, a, '#/tables');
  await page.getByRole('table', { name: 'Tables' }).waitFor();
  const expected = {
    raw: ['eventual', 'none', 'N=3 R=quorum W=quorum', '–', '–'],
    baskets: ['eventual', 'cart-union', 'N=3 R=quorum W=quorum', '–', 'change feed 1h'],
    stock: ['strict', 'counter', 'Raft', '–', 'deletion protection'],
    users: ['strict', 'none', 'Raft', 'by_city, by_email', '–'],
    locks: ['strict', 'none', 'Raft', '–', 'JSON Schema'],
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
  await page.getByText('3 keys found, 120 scanned.').waitFor();
  assert.equal(await page.getByRole('list', { name: 'Keys found' }).getByRole('link').count(), 3);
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

test('unknown tables and routes show an error', async () => {
  const { page, check } = await open(browser, a, '#/tables/nowhere');
  await page.getByRole('alert').getByText('no table has this name').waitFor();
  await page.goto(`${a.page}/console#/cellar`);
  await page.getByRole('heading', { name: 'Page not found' }).waitFor();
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
  const views = {
    '#/cluster?table=raw&key=two': 'Preference list',
    '#/tables': 'Tables',
    '#/tables/raw': 'Items in raw',
    '#/tables/raw/items/two': 'Replicas',
    '#/tables/raw/settings': 'Settings',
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

/** Tests the console on a cluster with authentication enabled. */
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { launch, open } from './browser.js';
import { startSecured } from './cluster.js';

let cluster;
let browser;
let node;
let adminKey;
let shopKey;

before(async () => {
  cluster = await startSecured();
  [node] = cluster.nodes;
  ({ adminKey } = cluster);
  const tables = {
    carts: { n: 1 },
    salaries: { n: 1 },
    likes: { n: 1, reconciler: 'pn-counter', changes: '1h' },
    frozen: { n: 1, read_only: true },
    orders: { consistency: 'strict', sort_keys: true, history: '1h', indexes: { by_day: '/day' } },
  };
  for (const [name, table] of Object.entries(tables))
    await cluster.asAdmin('PUT', `v1/tables/${name}`, table);
  await cluster.asAdmin('PUT', 'v1/tables/orders/items/ann/1', { day: 'monday' });
  shopKey = await cluster.createKey('read,write:carts');
  browser = await launch();
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

async function enterKey(page, key) {
  const dialog = page.getByRole('dialog', { name: 'Access key' });
  await dialog.getByLabel('Key').fill(key);
  await page.keyboard.press('Enter');
  await dialog.waitFor({ state: 'detached' });
}

test('the console prompts for an access key and never puts it in a URL', async () => {
  const { page, check } = await open(browser, node, '#/tables');
  const alert = page.getByRole('alert');
  await alert.getByRole('button', { name: 'Enter access key…' }).click();
  await enterKey(page, 'kf_nonsense');
  await alert.getByText('Enter a valid access key.').waitFor();
  await alert.getByRole('button', { name: 'Enter access key…' }).click();
  await enterKey(page, adminKey);
  await page.getByRole('link', { name: 'salaries' }).waitFor();
  assert.equal(page.url().includes('kf_'), false);
  assert.equal(await page.evaluate(() => localStorage.length + document.cookie.length), 0);
  await page.reload();
  await page.getByRole('link', { name: 'salaries' }).waitFor();
  await page.getByRole('button', { name: 'Access key set' }).click();
  await page.getByRole('button', { name: 'Clear key' }).click();
  await alert.waitFor();
  assert.equal(await page.getByRole('link', { name: 'salaries' }).count(), 0);
  await check();
});

test('a key scoped to one table can use it, and other pages name the missing permission', async () => {
  const { page, check } = await open(browser, node, '#/tables');
  await page.getByRole('button', { name: 'Enter access key…' }).click();
  await enterKey(page, shopKey);
  await page.getByRole('link', { name: 'carts' }).waitFor();
  const cells = await page.getByRole('cell').allTextContents();
  assert.deepEqual(cells, ['eventual', 'none', '–', '–', '–']);
  await page.getByRole('link', { name: 'carts' }).click();
  await page.getByText('No items.').first().waitFor();
  await page.getByRole('button', { name: 'Create item…' }).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Key', { exact: true }).fill('bob');
  await dialog.getByLabel('Value').fill('1');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await page.getByText('Single value, no conflict').first().waitFor();
  await page.goto(`${node.page}/console#/tables/salaries`);
  await page
    .getByRole('alert')
    .getByText('Your access key needs the permission read:salaries')
    .waitFor();
  await page.goto(`${node.page}/console#/cluster`);
  await page.getByRole('alert').getByText('Your access key needs the permission').first().waitFor();
  await check();
});

test('the console starts on the Cluster page, or on Tables without observe', async () => {
  for (const [key, name] of [
    [adminKey, 'Cluster'],
    [shopKey, 'Tables'],
  ]) {
    const { page, check } = await open(browser, node);
    await page.getByRole('button', { name: 'Enter access key…' }).click();
    await enterKey(page, key);
    await page.getByRole('heading', { level: 1, name }).waitFor();
    await check();
  }
});

test('without observe, every page works or names the missing permission', async () => {
  const needsObserve = 'Your access key needs the permission observe:';
  const pages = {
    cluster: needsObserve,
    replication: needsObserve,
    modules: 'Start dry run',
    'modules/lww': needsObserve,
    tables: 'by_day',
    'tables/orders': 'Run transaction…',
    'tables/orders/items/ann/1': '"day": "monday"',
    'tables/orders/indexes?index=by_day&value=monday': 'ann / 1',
    'tables/orders/changes?from=start': 'ann / 1',
    'tables/orders/history': 'ann / 1',
    'tables/orders/hot-keys': 'No hot keys',
    'tables/orders/settings': needsObserve,
    'tables/likes/items/post': 'Apply operation…',
    'tables/likes/indexes': 'no secondary indexes',
    'tables/likes/history': 'Only strict tables can keep one.',
  };
  const key = await cluster.createKey('read:*');
  for (const [route, text] of Object.entries(pages)) {
    const { page, check } = await open(browser, node, `#/${route}`, {}, key);
    await page.locator('main').getByText(text).first().waitFor();
    assert.equal(await page.getByRole('alert').count(), text === needsObserve ? 1 : 0, route);
    await check();
  }
});

test('a key for a prefix can query and open its items', async () => {
  const key = await cluster.createKey('read:orders/an');
  const { page, check } = await open(browser, node, '#/tables/orders', {}, key);
  await page.getByLabel('Partition key').fill('ann');
  await page.getByRole('button', { name: 'Query' }).click();
  await page.getByRole('link', { name: 'ann / 1' }).click();
  await page.getByText('"day": "monday"').waitFor();
  await check();
});

test('a read-only table offers no writes', async () => {
  const { page, check } = await open(browser, node, '#/tables/frozen/items/a', {}, adminKey);
  await page.getByText('Item not found').first().waitFor();
  assert.deepEqual(await page.locator('main button').allTextContents(), ['Refresh']);
  await check();
});

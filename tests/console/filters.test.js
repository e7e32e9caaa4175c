/** Tests the filter and the count on the Items and Indexes tabs. */
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { accessibilityViolations, launch, open } from './browser.js';
import { send, start, until } from './cluster.js';

let cluster;
let browser;
let node;
const ODD_KEY = "o'neil +&%41? é";

before(async () => {
  cluster = await start({ count: 1 });
  browser = await launch();
  [node] = cluster.nodes;
  const tables = {
    eventual: { n: 1, sort_keys: true },
    strict: { consistency: 'strict', sort_keys: true, indexes: { by_city: ['/city', '/total'] } },
  };
  for (const [table, definition] of Object.entries(tables)) {
    await send(node, 'PUT', `v1/tables/${table}`, definition);
    // Ada has the first 120 orders. The even ones are in Graz.
    const requests = Array.from({ length: 130 }, (_, total) => ({
      put: {
        table,
        partition_key: total < 120 ? 'ada' : ODD_KEY,
        sort_key: String(total).padStart(3, '0'),
        value: { total, city: total % 2 ? 'Linz' : 'Graz' },
      },
    }));
    await send(node, 'POST', 'v1/batch', { requests });
  }
  await until('the index has all items', async () => {
    const response = await send(node, 'GET', 'v1/tables/strict/indexes/by_city/%22Graz%22');
    return (await response.json()).items.length === 65;
  });
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const press = (page, name) => page.getByRole('button', { name, exact: true }).click();
const expectText = (page, text) => page.locator('main').getByText(text, { exact: true }).waitFor();
const itemKeys = (page) =>
  page
    .getByRole('table', { name: /^Items in/u })
    .getByRole('rowheader')
    .allTextContents();

/** Answers requests with the pages for their cursors, and leaves any other request pending. */
async function serveSlowScan(page, pagesByCursor) {
  await page.route('**/v1/tables/eventual/items?*', (route) => {
    const json = pagesByCursor[new URL(route.request().url()).searchParams.get('cursor') ?? ''];
    return json && route.fulfill({ json });
  });
}

for (const table of ['eventual', 'strict']) {
  test(`${table}: a filter applies to all pages, to a partition key and to the count`, async () => {
    const { page, check } = await open(browser, node, `#/tables/${table}`);
    await press(page, 'Count');
    await expectText(page, 'Counted 130 items.');
    await page.getByLabel('Filter').fill("value.city = 'Graz'");
    await page.keyboard.press('Enter');
    await expectText(page, '50 items (more available).');
    await page.getByRole('link', { name: 'Next page' }).click();
    await expectText(page, '15 items (last page).');
    assert.deepEqual(await accessibilityViolations(page), []);
    await press(page, 'Count');
    await expectText(page, 'Counted 65 items.');

    await page.getByLabel('Partition key').fill('ada');
    await page.getByLabel('Sort key prefix').fill('11');
    await press(page, 'Count');
    await expectText(page, 'Counted 5 items with partition key ada.');
    await page.getByLabel('Filter').fill('value.total > 117');
    await press(page, 'List');
    await expectText(page, '2 items with partition key ada.');
    assert.deepEqual(await itemKeys(page), ['ada / 118', 'ada / 119']);
    await check();
  });
}

test('an index query can be filtered and counted', async () => {
  const { page, check } = await open(browser, node, '#/tables/strict/indexes');
  await page.getByLabel('Value').fill('Graz');
  await press(page, 'Count');
  await expectText(page, 'Counted 65 items.');
  await page.getByLabel('From').fill('115');
  await page.getByLabel('Filter').fill("partition_key = 'ada'");
  await page.keyboard.press('Enter');
  await expectText(page, '2 items.');
  assert.deepEqual(await itemKeys(page), ['ada / 116', 'ada / 118']);
  await page.getByLabel('Descending').check();
  await press(page, 'Count');
  await expectText(page, 'Counted 2 items.');
  await check();
});

test('a search by key prefix becomes a filter, whatever the characters', async () => {
  const { page, check } = await open(browser, node, '#/tables/eventual');
  await page.getByLabel('Partition key').fill(ODD_KEY);
  await press(page, 'Search by key prefix');
  await expectText(page, '10 items.');
  const filter = await page.getByLabel('Filter').inputValue();
  assert.equal(filter, "begins_with(partition_key, 'o''neil +&%41? é')");
  await check();
});

test('Count counts again when nothing on the page has changed', async () => {
  await send(node, 'PUT', 'v1/tables/growing', { n: 1 });
  const { page, check } = await open(browser, node, '#/tables/growing');
  await press(page, 'Count');
  await expectText(page, 'Counted 0 items.');
  await send(node, 'PUT', 'v1/tables/growing/items/first', {});
  await press(page, 'Count');
  await expectText(page, 'Counted 1 item.');
  await check();
});

test('an invalid filter shows the node’s message as text, and can be corrected', async () => {
  const filter = '"<img src=x onerror=alert(1)>" = 1';
  const path = `v1/tables/eventual/items?filter=${encodeURIComponent(filter)}`;
  const { detail } = await (await fetch(`${node.url}/${path}`)).json();
  const { page, check } = await open(browser, node, '#/tables/eventual');
  await page.getByLabel('Filter').fill(filter);
  for (const [button, title] of [
    ['List', 'Failed to load items'],
    ['Count', 'Failed to count items'],
  ]) {
    await press(page, button);
    await page.getByRole('alert').getByText(title).waitFor();
    await expectText(page, detail);
    assert.equal(await page.locator('img').count(), 0);
  }
  await page.getByLabel('Filter').fill('value.total < 0');
  await press(page, 'List');
  await expectText(page, 'No items.');
  await check();
});

test('a filter follows empty pages until it is stopped, and can continue', async () => {
  const { page, check } = await open(browser, node, '#/tables/eventual');
  await expectText(page, '50 items (more available).');
  const item = (key) => ({ partition_key: key, value: 1, content_type: 'application/json' });
  const pages = {
    '': { items: [], cursor: '1' },
    1: { items: [], cursor: '2' },
    2: { items: [item('first')], cursor: '3' },
  };
  await serveSlowScan(page, pages);
  await page.getByLabel('Filter').fill('value = 1');
  await press(page, 'List');
  await expectText(page, '1 item so far…');
  await press(page, 'Stop');
  await expectText(page, '1 item (stopped).');
  assert.deepEqual(await itemKeys(page), ['first']);
  pages[3] = { items: [item('second')], cursor: null };
  await page.getByRole('link', { name: 'Next page' }).click();
  await expectText(page, '1 item (last page).');
  assert.deepEqual(await itemKeys(page), ['second']);
  await check();
});

test('a count sums its pages, and a stopped one is shown as a lower bound', async () => {
  const { page, check } = await open(browser, node, '#/tables/eventual');
  await expectText(page, '50 items (more available).');
  const pages = {
    '': { count: 1000, cursor: '1' },
    1: { count: 0, cursor: '2' },
    2: { count: 200, cursor: '3' },
  };
  await serveSlowScan(page, pages);
  await press(page, 'Count');
  await expectText(page, '1,200 items so far…');
  await press(page, 'Stop');
  await expectText(page, 'At least 1,200 items (stopped).');
  pages[3] = { count: 34, cursor: null };
  await press(page, 'Count');
  await expectText(page, 'Counted 1,234 items.');
  assert.equal(await page.getByRole('button', { name: 'Stop' }).count(), 0);
  await check();
});

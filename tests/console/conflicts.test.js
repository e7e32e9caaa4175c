/** Tests how the console shows and resolves the conflicts of JSON documents. */
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { accessibilityViolations, launch, open } from './browser.js';
import { send, start, waitUntilHealthy } from './cluster.js';

let cluster;
let browser;
let node;

before(async () => {
  cluster = await start({ count: 1 });
  browser = await launch();
  [node] = cluster.nodes;
  await waitUntilHealthy(cluster);
  await send(node, 'PUT', 'v1/tables/games', {
    reconciler: 'json',
    n: 1,
    r: 1,
    w: 1,
    reconciler_options: { fields: { '/seats': 'whole' } },
  });
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const itemPath = (key) => `v1/tables/games/items/${key}`;
const openItem = (key) => open(browser, node, `#/tables/games/items/${key}`);

/** Creates a document, and saves each edit from that version. The last edit wins. */
async function saveConcurrently(key, original, ...edits) {
  const created = await send(node, 'PUT', itemPath(key), original);
  const headers = { 'Kinfold-Context': created.headers.get('Kinfold-Context') };
  for (const edit of edits) await send(node, 'PUT', itemPath(key), edit, headers);
}

test('a document with conflicts is not labelled conflict-free', async () => {
  await saveConcurrently('badge', { a: 0, b: 0 }, { a: 1, b: 1 }, { a: 2, b: 2 });
  const { page, check } = await openItem('badge');
  const assertWarns = async () => {
    await page.locator('.lead').waitFor();
    assert.match(await page.locator('.lead').textContent(), /The document has 2 conflicts$/u);
    assert.equal(await page.locator('.lead .warn').count(), 1);
    assert.doesNotMatch(await page.locator('body').textContent(), /no conflict/u);
    await page.getByRole('heading', { name: '2 conflicts' }).waitFor();
  };
  await assertWarns();
  assert.deepEqual(await accessibilityViolations(page), []);

  // An access key may allow reads without allowing a look at the table's module.
  await page.route('**/v1/reconcilers/json', (route) => route.fulfill({ status: 403, json: {} }));
  await page.reload();
  await assertWarns();

  await send(node, 'PATCH', itemPath('badge'), { a: 3, b: 3 });
  await page.getByRole('button', { name: 'Refresh' }).click();
  await page.locator('.lead .good').waitFor();
  await check();
});

test('the item list flags a document with conflicts', async () => {
  await saveConcurrently('disputed', { a: 0 }, { a: 1 }, { a: 2 });
  await saveConcurrently('agreed', { a: 0 });
  const { page, check } = await open(browser, node, '#/tables/games');
  const rowText = (name) => page.getByRole('row', { name }).textContent();
  assert.match(await rowText('disputed'), /1 conflict \{"a":2\}/u);
  assert.doesNotMatch(await rowText('agreed'), /conflict/u);
  await check();
});

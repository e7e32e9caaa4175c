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

test('siblings show what they read as, or why the module cannot read them', async () => {
  await send(node, 'PUT', 'v1/tables/converted', { n: 1, r: 1, w: 1 });
  for (const value of [{ left: 1 }, { right: 2 }])
    await send(node, 'PUT', 'v1/tables/converted/items/both', value);
  await send(node, 'PATCH', 'v1/tables/converted?confirm=converted', { reconciler: 'json' });
  const { page, check } = await open(browser, node, '#/tables/converted/items/both');
  const cards = page.getByRole('listitem').filter({ hasText: 'Written via' });
  await cards.filter({ hasText: 'left' }).filter({ hasNotText: 'right' }).waitFor();
  await cards.filter({ hasText: 'right' }).filter({ hasNotText: 'left' }).waitFor();

  await send(node, 'PATCH', 'v1/tables/converted?confirm=converted', { reconciler: 'text' });
  await page.getByRole('button', { name: 'Refresh' }).click();
  await cards.filter({ hasText: 'module cannot read' }).first().waitFor();
  await check();
});

/** Returns a list that receives the body of each write that the page sends. */
function recordWrites(page) {
  const bodies = [];
  page.on('request', (request) => {
    if (request.method() !== 'GET') bodies.push(request.postDataJSON());
  });
  return bodies;
}

/** Reloads an item page with a scripted list of conflicts. */
async function showConflicts(page, conflicts) {
  await page.route(/view=conflicts/u, async (route) => {
    await route.fulfill({ response: await route.fetch(), json: conflicts });
  });
  await page.reload();
  await page.getByRole('heading', { name: /^\d+ conflicts?$/u }).waitFor();
}

test('a value is written only after confirmation', async () => {
  const markup = '<img src=x onerror=alert(1)>';
  await saveConcurrently('confirm', { city: 'Rome' }, { city: markup }, { city: 'Oslo' });
  const { page, check } = await openItem('confirm');
  const writes = recordWrites(page);
  const keep = page.getByRole('button', { name: 'Keep this value' }).last();
  const dialog = page.getByRole('dialog');
  const cancelButton = dialog.getByRole('button', { name: 'Cancel' });
  for (const cancel of [() => cancelButton.click(), () => page.keyboard.press('Escape')]) {
    await keep.click();
    assert.equal(await dialog.count(), 1);
    assert.ok((await dialog.textContent()).includes(`/city will be set to:"${markup}"`));
    assert.deepEqual(await accessibilityViolations(page), []);
    await cancel();
    await page.locator('dialog').waitFor({ state: 'detached' });
  }
  assert.deepEqual(writes, []);

  await keep.click();
  await dialog.getByRole('button', { name: 'Save' }).click();
  await page.locator('.lead .good').waitFor();
  assert.deepEqual(writes, [[{ op: 'replace', path: '/city', value: markup }]]);
  assert.deepEqual(await (await send(node, 'GET', itemPath('confirm'))).json(), { city: markup });
  await check();
});

test('expanding a long value in the confirmation writes nothing', async () => {
  await saveConcurrently('expand', { a: '' }, { a: 'x'.repeat(21_000) }, { a: 'y' });
  const { page, check } = await openItem('expand');
  const writes = recordWrites(page);
  await page.getByRole('button', { name: 'Keep this value' }).last().click();
  const dialog = page.getByRole('dialog');
  await dialog.getByRole('button', { name: 'Show all' }).click();
  await dialog.getByRole('button', { name: 'Cancel' }).click();
  assert.deepEqual(writes, []);
  await check();
});

test('the removal of an array element is confirmed', async () => {
  await saveConcurrently('element', { guests: ['Ada', 'Bob', 'Eve'] });
  const { page, check } = await openItem('element');
  await showConflicts(page, [{ path: '/guests/1', values: ['Bob', null], removed: 1 }]);
  await page.getByRole('button', { name: 'Keep the removal' }).click();
  const dialog = page.getByRole('dialog');
  assert.equal(await dialog.getByText('/guests/1 will be removed.').count(), 1);
  await dialog.getByRole('button', { name: 'Remove' }).click();
  await dialog.waitFor({ state: 'detached' });
  const stored = await (await send(node, 'GET', itemPath('element'))).json();
  assert.deepEqual(stored, { guests: ['Ada', 'Eve'] });
  await page.unrouteAll({ behavior: 'wait' });
  await check();
});

test('each of two removed elements with one index is resolved on its own', async () => {
  const tasks = (done) => ({ tasks: [1, 2].map((id) => ({ id, done })) });
  await saveConcurrently('removed', tasks(false), { tasks: [] }, tasks(true));
  const { page, check } = await openItem('removed');
  await page.getByRole('button', { name: 'Keep the removal' }).last().click();
  await page.getByRole('dialog').getByRole('button', { name: 'Remove' }).click();
  await page.getByRole('heading', { name: '1 conflict' }).waitFor();
  await page.getByRole('button', { name: 'Keep this value' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Save' }).click();
  await page.locator('.lead .good').waitFor();
  const stored = await (await send(node, 'GET', itemPath('removed'))).json();
  assert.deepEqual(stored, { tasks: [{ done: true, id: 1 }] });
  await check();
});

test('an edit and a resolution show the warning of their write', async () => {
  await saveConcurrently('warning', { a: 0 }, { a: 1 }, { a: 2 });
  const { page, check } = await openItem('warning');
  const warning = 'not_changed: "/a" keeps its value, because its policy allows no step backwards';
  await page.route(/\/items\/warning/u, (route) =>
    route.request().method() === 'GET'
      ? route.continue()
      : route.fulfill({ status: 204, headers: { 'Kinfold-Warning': warning } }),
  );
  page.removeAllListeners('dialog');
  for (const name of ['Keep this value', 'Edit']) {
    await page.reload();
    await page.getByRole('button', { name }).first().click();
    const shown = page.waitForEvent('dialog').then(async (alert) => {
      await alert.accept();
      return alert.message();
    });
    await page.getByRole('dialog').getByRole('button', { name: 'Save' }).click();
    assert.equal(await shown, `Saved with a warning.\n\n${warning}`);
  }
  await check();
});

/** Returns the marked elements of each conflicting value, as `[index] JSON label`. */
const markedElements = (page) =>
  page.locator('.sibling:has(h4)').evaluateAll((cards) =>
    cards.map((card) =>
      [...card.querySelectorAll('li:has(mark)')].map((row) =>
        [...row.children].map((part) => part.textContent.trim()).join(' '),
      ),
    ),
  );

test('the differences between conflicting arrays are marked in words', async () => {
  const markup = '<img src=x onerror=alert(1)>';
  await saveConcurrently(
    'arrays',
    { seats: [] },
    { seats: ['Ada', markup, 'Bob', { row: 1 }] },
    { seats: ['Ada', 'Bob', { row: 2 }] },
  );
  const { page, check } = await openItem('arrays');
  await page.getByRole('heading', { name: '1 conflict' }).waitFor();
  assert.deepEqual(await markedElements(page), [
    ['[2] {"row":2} only here'],
    [`[1] "${markup}" only here`, '[3] {"row":1} only here'],
  ]);
  assert.deepEqual(await accessibilityViolations(page), []);

  for (const [values, expected] of [
    ['[[1,2,3], [2,3,1]]', [['[0] 1 moved'], ['[2] 1 moved']]],
    ['[[5,5], [5,5,5]]', [[], ['[2] 5 only here']]],
    [
      '[[0,0,0], [1,0,"0"]]',
      [
        ['[0] 0 only here', '[2] 0 only here'],
        ['[0] 1 only here', '[2] "0" only here'],
      ],
    ],
    ['[[], [null]]', [[], ['[0] null only here']]],
    ['[[1,2], [1], [1,2,3]]', [['[1] 2 not in all'], [], ['[2] 3 not in all']]],
    ['["text", [1], [2]]', [[], ['[0] 1 only here'], ['[0] 2 only here']]],
    ['[[1], "text"]', [[], []]],
  ]) {
    await showConflicts(page, [{ path: '/seats', values: JSON.parse(values) }]);
    assert.deepEqual(await markedElements(page), expected, values);
  }
  await check();
});

test('the comparison of long arrays is bounded', async () => {
  await saveConcurrently('long', { seats: [] });
  const { page, check } = await openItem('long');
  const compare = (...values) => showConflicts(page, [{ path: '/seats', values }]);
  const range = (length, start = 0) => Array.from({ length }, (_, index) => start + index);
  const numbers = range(30_000);

  await compare(numbers, numbers.toSpliced(20_000, 0, 'new'));
  assert.deepEqual(await markedElements(page), [[], ['[20000] "new" only here']]);
  assert.equal(await page.getByText('Full value').count(), 2);

  await compare(numbers, [...numbers.toReversed(), 'new']);
  assert.deepEqual(await markedElements(page), [[], ['[30000] "new" only here']]);
  assert.equal(await page.getByText('too long to compare their order').count(), 2);

  await compare(numbers, range(30_000, 30_000));
  assert.deepEqual((await markedElements(page)).map((rows) => rows.length), [100, 100]);
  assert.equal(await page.getByText('29,900 elements not shown').count(), 2);

  await compare(range(50_001), [1]);
  assert.equal(await page.getByText('The arrays are too long to compare.').count(), 2);
  await check();
});

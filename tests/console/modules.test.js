/** Tests the Modules page: dry run, upload and rollback. */
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { after, before, test } from 'node:test';
import { join } from 'node:path';
import { accessibilityViolations, launch, open } from './browser.js';
import { ROOT, send, waitUntilHealthy, start, until } from './cluster.js';

const modulePath = (name) => join(ROOT, 'reconcilers/prebuilt', `${name}.wasm`);
let cluster;
let browser;
let a;

before(async () => {
  cluster = await start();
  browser = await launch();
  [a] = cluster.nodes;
  await waitUntilHealthy(cluster);
  await send(a, 'PUT', 'v1/tables/carts', { reconciler: 'cart-union' });
  for (const node of cluster.nodes) {
    await until('all nodes know the table', async () => {
      const { tables } = await (await send(node, 'GET', 'v1/tables')).json();
      return tables.length === 1;
    });
    const value = { [`<b>${node.name}</b>`]: 1 };
    await send(node, 'PUT', 'v1/tables/carts/items/bob', value);
  }
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

/** Simulates dragging and dropping a file. */
async function dropFile(page, path) {
  const dropped = await page.evaluateHandle(
    (bytes) => {
      const transfer = new DataTransfer();
      transfer.items.add(new File([new Uint8Array(bytes)], 'dropped.wasm'));
      return transfer;
    },
    Array.from(readFileSync(path)),
  );
  await page.getByText('or drop it here').dispatchEvent('drop', { dataTransfer: dropped });
}

async function selectFile(page, path) {
  await page.getByLabel('Module file (.wasm)').setInputFiles(path);
}

test('a missing or invalid module file is rejected before upload', async () => {
  const { page, check } = await open(browser, a, '#/modules');
  await page.getByRole('button', { name: 'Start dry run' }).click();
  await page.getByRole('alert').getByText('Choose a module first').waitFor();
  await selectFile(page, join(ROOT, 'README.md'));
  await page.getByRole('alert').getByText('README.md is not a WebAssembly file').waitFor();
  assert.equal(await page.getByRole('button', { name: 'Upload module…' }).count(), 0);
  await check();
});

test('a dry run without any table shows an error', async () => {
  const { page, check } = await open(browser, a);
  await page.route('**/v1/tables', (route) => route.fulfill({ json: { tables: [] } }));
  await page.getByRole('link', { name: 'Modules' }).click();
  await selectFile(page, modulePath('lww'));
  await page.getByRole('button', { name: 'Start dry run' }).click();
  await page.getByRole('alert').getByText('A dry run needs a table').waitFor();
  await check();
});

test('a module that violates a law is rejected with a counterexample', async () => {
  const { page, check } = await open(browser, a, '#/modules');
  await dropFile(page, modulePath('test/mistakes/sum'));
  await page.getByRole('button', { name: 'Start dry run' }).click();
  await page.getByRole('heading', { name: 'Law check' }).waitFor();
  await page.getByText('failed: not idempotent').waitFor();
  const trees = page.getByRole('figure');
  assert.equal(await trees.count(), 2);
  assert.match(await trees.nth(0).innerText(), /all at once\s+fold/u);
  assert.match(await trees.nth(1).innerText(), /with a twice\s+fold/u);
  assert.equal(await trees.nth(1).locator('ul ul li').count(), 2);

  await page.getByRole('button', { name: 'Upload module…' }).click();
  const dialog = page.getByRole('dialog', { name: 'Upload this module?' });
  await dialog.getByRole('button', { name: 'Upload' }).click();
  await dialog.getByText('the module failed the law check').waitFor();
  await dialog.getByRole('button', { name: 'Cancel' }).click();
  await page.getByRole('heading', { name: 'Upload rejected: law check failed' }).waitFor();
  assert.equal(await page.getByRole('figure').count(), 2);
  const { reconcilers } = await (await send(a, 'GET', 'v1/reconcilers')).json();
  assert.equal(
    reconcilers.some(({ name }) => name === 'dropped'),
    false,
  );
  await check();
});

test('a module can be dry-run, uploaded, monitored and rolled back', async () => {
  const { page, check } = await open(browser, a, '#/modules');
  await selectFile(page, modulePath('lww'));
  await page.getByRole('button', { name: 'Start dry run' }).click();
  await page.getByText('1 item tested: 1 would change.').waitFor();
  const example = page.getByRole('listitem').filter({ hasText: 'Current result' });
  const text = await example.innerText();
  assert.match(text, /Current result[\s\S]*<b>a<\/b>[\s\S]*New result[\s\S]*<b>c<\/b>/u);
  assert.equal(await page.locator('main b').count(), 0);

  await page.getByRole('button', { name: 'Upload module…' }).click();
  const dialog = page.getByRole('dialog', { name: 'Upload this module?' });
  await dialog.getByLabel('Name').fill('cart-merge');
  await dialog.getByText('No table uses this name yet').waitFor();
  await dialog.getByLabel('Use as the reconciler for carts').check();
  await dialog.getByText('will take effect on all nodes for: carts.').waitFor();
  await dialog.getByRole('button', { name: 'Upload', exact: true }).click();
  // The new module changes read results, so assigning it needs confirmation.
  await dialog.getByText('Current result').waitFor();
  await dialog.getByText('Uploaded the module, but did not assign it to carts').waitFor();
  assert.doesNotMatch(
    await dialog.innerText(),
    /confirm=/u,
    'a button replaces the ?confirm= instructions',
  );
  await dialog.getByRole('button', { name: 'Upload anyway' }).click();
  await page.getByRole('heading', { level: 1, name: 'cart-merge' }).waitFor();
  await page.getByText('No failures').waitFor();
  await page.getByRole('link', { name: 'carts' }).waitFor();

  // Upload a second version, then roll back to the first.
  await page.getByRole('link', { name: 'Modules' }).first().click();
  await selectFile(page, modulePath('cart-union'));
  await page.getByRole('button', { name: 'Upload module…' }).click();
  await dialog.getByLabel('Name').fill('cart-merge');
  await dialog.getByText('will take effect on all nodes for: carts.').waitFor();
  await dialog.getByRole('button', { name: 'Upload', exact: true }).click();
  await dialog.getByRole('button', { name: 'Upload anyway' }).click();
  const rollbackButton = page.getByRole('button', { name: /^Roll back…/u });
  await rollbackButton.waitFor();
  const [, previousDigest] = /\((\w+)\)/u.exec(await rollbackButton.getAttribute('aria-label'));
  await rollbackButton.click();
  await page.getByRole('dialog').getByRole('button', { name: 'Roll back' }).click();
  await page.getByRole('button', { name: 'Roll back anyway' }).click();
  const current = page.getByRole('row').filter({ hasText: previousDigest });
  await current.locator('.state', { hasText: 'current' }).waitFor();
  const { version, summary } = await (await send(a, 'GET', 'v1/reconcilers/cart-merge')).json();
  for (const text of [version, summary]) await current.getByText(text).waitFor();
  await page.getByText(`rolled back to ${previousDigest}`).waitFor();
  await check();
});

test('incomplete checks are shown as warnings', async () => {
  const { page, check } = await open(browser, a);
  const module = await (await send(a, 'GET', 'v1/reconcilers/lww')).json();
  const laws = { verdict: 'no counterexample', text: 'the check was cut short', cut_short: true };
  module.versions = [{ ...module.versions[0], current: false, laws }];
  await page.route('**/v1/reconcilers/lww', (route) => route.fulfill({ json: module }));
  const json = { coverage: { complete: false, text: 'tested: 64' }, warnings: ['incomplete'] };
  await page.route('**/rollback', (route) => route.fulfill({ json }));
  await page.goto(`${a.page}/console#/modules/lww`);
  await page.locator('.warn', { hasText: laws.text }).waitFor();

  page.removeAllListeners('dialog');
  const message = page.waitForEvent('dialog').then(async (alert) => {
    await alert.dismiss();
    return alert.message();
  });
  await page.getByRole('button', { name: /^Roll back…/u }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Roll back' }).click();
  assert.match(await message, /incomplete\s+tested: 64/u);
  await check();
});

test('a dry run can be stopped', async () => {
  const { page, check } = await open(browser, a, '#/modules?table=carts');
  // Stall the request so that the dry run cannot finish.
  await page.route('**/dry-run*', () => {});
  await selectFile(page, modulePath('lww'));
  await page.getByRole('button', { name: 'Start dry run' }).click();
  await page.getByRole('button', { name: 'Stop' }).click();
  await page.getByText('Stopped. Nothing was changed.').waitFor();
  await check();
});

test('module logs show text literally and name the missing nodes', async () => {
  const path = 'v1/tables/logged/items/k';
  await send(a, 'PUT', 'v1/tables/logged', { reconciler: 'cart-union' });
  for (const value of ['<b>one</b>', '<b>two</b>']) await send(a, 'PUT', path, { fig: value });
  await send(a, 'GET', path);
  const { page, check } = await open(browser, a, '#/modules/cart-union');
  const logs = page.getByRole('region', { name: 'Logs from all nodes' });
  await logs.getByRole('row').filter({ hasText: 'logged/k' }).getByText('rejection').waitFor();

  const { entries } = await (await send(a, 'GET', 'v1/reconcilers/cart-union/logs')).json();
  const json = {
    entries: [{ ...entries[0], text: '<b>bold</b>\u202e' }],
    unreachable_nodes: ['b'],
  };
  await page.route('**/logs', (route) => route.fulfill({ json }));
  await logs.getByRole('button', { name: 'Refresh logs' }).click();
  await logs.getByText('<b>bold</b>\\u{202e}').waitFor();
  await logs.getByText('Node b is unreachable').waitFor();
  await check();
});

test('a validator’s rejections count as rejected values, not as failures', async () => {
  const validator = readFileSync(modulePath('test/accounts/validator'));
  await send(a, 'PUT', 'v1/reconcilers/rules', validator, { 'Content-Type': 'application/wasm' });
  await send(a, 'PUT', 'v1/tables/accounts', { validator: 'rules' });
  const path = 'v1/tables/accounts/items/ada';
  await send(a, 'PUT', path, { balance: 5 });
  await assert.rejects(send(a, 'PUT', path, { balance: -1 }), /: 422 /u);

  const { page, check } = await open(browser, a, '#/modules/rules');
  const health = page.getByRole('region', { name: 'Health on this node' });
  await health.getByText('No failures').waitFor();
  const count = (term) => health.locator(`dt:text-is("${term}") + dd`).textContent();
  assert.deepEqual([await count('Failures'), await count('Rejected values')], ['0', '1']);
  assert.deepEqual(await accessibilityViolations(page), []);
  await check();
});

test('an upload names the tables that use the module as their validator', async () => {
  const { page, check } = await open(browser, a, '#/modules');
  await selectFile(page, modulePath('test/accounts/validator'));
  await page.getByRole('button', { name: 'Upload module…' }).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Name').fill('rules');
  await dialog.getByText('will take effect on all nodes for: accounts.').waitFor();
  assert.equal(await dialog.getByRole('checkbox').count(), 0);
  await check();
});

test('a dry run preselects a table that fits the module, or none', async () => {
  await send(a, 'PUT', 'v1/tables/aaa', { consistency: 'strict' });
  await send(a, 'PUT', 'v1/tables/visits', { reconciler: 'pn-counter' });
  const { page, check } = await open(browser, a, '#/modules?module=pn-counter');
  const table = page.getByLabel('Table', { exact: true });
  assert.equal(await table.inputValue(), 'visits');
  for (const [module, expected] of Object.entries({ lww: 'carts', 'or-set': '' })) {
    await page.getByLabel('Module', { exact: true }).selectOption(module);
    assert.equal(await table.inputValue(), expected, module);
  }
  await page.getByRole('button', { name: 'Start dry run' }).click();
  await page.getByRole('alert').getByText('Choose a table').waitFor();
  const upload = page.getByRole('button', { name: 'Upload module…' });
  for (const [file, expected] of Object.entries({ 'test/unsorted': 'carts', 'or-set': '' })) {
    await selectFile(page, modulePath(file));
    await upload.waitFor();
    assert.equal(await table.inputValue(), expected, file);
  }
  await table.selectOption('aaa');
  await page.getByLabel('Module', { exact: true }).selectOption('pn-counter');
  assert.equal(await table.inputValue(), 'aaa');
  await check();
});

test('confirming an upload does not confirm its assignment to another table', async () => {
  await send(a, 'PUT', 'v1/tables/bags', { reconciler: 'cart-union' });
  await send(a, 'PUT', 'v1/reconcilers/shared', readFileSync(modulePath('cart-union')), {
    'Content-Type': 'application/wasm',
  });
  await send(a, 'PUT', 'v1/tables/boxes', { reconciler: 'shared' });
  for (const table of ['bags', 'boxes']) {
    for (const value of [{ fig: 1 }, { nut: 1 }])
      await send(a, 'PUT', `v1/tables/${table}/items/bob?w=all`, value);
  }
  const { page, check } = await open(browser, a, '#/modules?table=bags');
  await selectFile(page, modulePath('lww'));
  await page.getByRole('button', { name: 'Upload module…' }).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Name').fill('shared');
  await dialog.getByLabel('Use as the reconciler for bags').check();
  await dialog.getByRole('button', { name: 'Upload', exact: true }).click();
  for (const table of ['boxes', 'bags']) {
    await dialog.getByRole('region', { name: `Impact on ${table}` }).waitFor();
    assert.equal((await (await send(a, 'GET', 'v1/tables/bags')).json()).reconciler, 'cart-union');
    await dialog.getByRole('button', { name: 'Upload anyway' }).click();
  }
  await page.getByText('Used by bags, boxes.').waitFor();
  await check();
});

test('a law violation on real data is shown with its counterexample', async () => {
  const orders = readFileSync(modulePath('test/mistakes/real_data'));
  await send(a, 'PUT', 'v1/reconcilers/orders', orders, { 'Content-Type': 'application/wasm' });
  await send(a, 'PUT', 'v1/tables/orders', { reconciler: 'orders' });
  for (const step of [1, 2]) await send(a, 'PUT', 'v1/tables/orders/items/ada', { step, refunded: 10 });
  await until('the audit has run', async () => {
    const { violations } = await (await send(a, 'GET', 'v1/reconcilers/orders')).json();
    return violations.length > 0;
  });

  const { page, check } = await open(browser, a, '#/modules');
  await page.getByText('not idempotent').waitFor();
  await page.getByRole('link', { name: 'orders', exact: true }).click();
  const violations = page.getByRole('region', { name: 'Law violations' });
  await violations.getByText('merged values may be wrong').waitFor();
  await violations.getByText('"refunded":20').waitFor();
  assert.deepEqual(await accessibilityViolations(page), []);
  await check();
});

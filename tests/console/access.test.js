/** Tests the console on a cluster with authentication enabled. */
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { launch, open } from './browser.js';
import { run, send, start } from './cluster.js';

let cluster;
let browser;
let node;
let directory;
let adminKey;
let shopKey;

before(async () => {
  directory = mkdtempSync(join(tmpdir(), 'kinfold-secret-'));
  const secret = join(directory, 'kinfold.secret');
  run('access', 'init', secret);
  cluster = await start({
    count: 1,
    access: `[access]\nsecret_file = "${secret}"\nmode = "enforce"\n`,
  });
  [node] = cluster.nodes;
  const create = (...args) => run('access', 'create', ...args, '--endpoint', node.url);
  adminKey = create(
    'admin',
    '--allow',
    'read,write,define,observe,grant:*',
    '--secret-file',
    secret,
  );
  adminKey = /kf_\w+/u.exec(adminKey)[0];
  const headers = { Authorization: `Bearer ${adminKey}` };
  for (const name of ['carts', 'salaries'])
    await send(node, 'PUT', `v1/tables/${name}`, { n: 1 }, headers);
  const response = await send(
    node,
    'POST',
    'v1/access/keys',
    { name: 'shop', allow: ['read,write:carts'] },
    headers,
  );
  shopKey = (await response.json()).key;
  browser = await launch();
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
  rmSync(directory, { recursive: true, force: true });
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
  // The key cannot read the table's definition, so the list must not guess its type.
  assert.deepEqual(await page.getByRole('cell').allTextContents(), Array(5).fill('–'));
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

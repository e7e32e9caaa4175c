/** Tests the Cluster page on a healthy cluster and after a node failure. */
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { launch, open, tabTo } from './browser.js';
import { send, settled, start, until } from './cluster.js';

let cluster;
let browser;
let a;

before(async () => {
  cluster = await start();
  browser = await launch();
  [a] = cluster.nodes;
  await settled(cluster);
  await send(a, 'PUT', 'v1/tables/raw', {});
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('console files are served with a restrictive Content Security Policy', async () => {
  for (const path of ['console', 'console/main.js', 'console/style.css']) {
    const answer = await fetch(`${a.page}/${path}`);
    assert.equal(answer.status, 200);
    assert.match(answer.headers.get('content-security-policy'), /^default-src 'none'; /u);
  }
  assert.equal((await fetch(`${a.page}/console/nothing.js`)).status, 404);
});

test('locating an item shows its preference list and survives a reload', async () => {
  const { page, check } = await open(browser, a);
  await page.getByText('All 3 nodes are up.').first().waitFor();
  await page.getByRole('img', { name: /^Hash ring with 256 partitions/u }).waitFor();
  await tabTo(page, page.getByLabel('Partition key'));
  await page.keyboard.type('al/ice');
  await page.keyboard.press('Enter');
  const nodes = page.getByRole('table', { name: 'Preference list' });
  await nodes.waitFor();
  assert.equal(await nodes.locator('tbody').getByRole('row').count(), 3);
  await page.reload();
  await nodes.waitFor();
  assert.equal(await page.getByLabel('Partition key').inputValue(), 'al/ice');
  await check();
});

test('a hidden tab stops polling', async () => {
  const { page, check } = await open(browser, a);
  await page.getByText('All 3 nodes are up.').first().waitFor();
  // Each poll starts with a request for the cluster status.
  let rounds = 0;
  page.on('request', (request) => (rounds += request.url().endsWith('/v1/cluster') ? 1 : 0));
  const hide = (isHidden) =>
    page.evaluate((value) => {
      Object.defineProperty(document, 'hidden', { value, configurable: true });
      document.dispatchEvent(new Event('visibilitychange'));
    }, isHidden);
  await until('the visible tab polls', () => rounds > 0);
  await hide(true);
  rounds = 0;
  // Wait for two polling intervals. A slow machine cannot make this assertion fail.
  await page.waitForTimeout(5_000);
  assert.equal(rounds, 0);
  await hide(false);
  await until('polling resumes', () => rounds > 0);
  await check();
});

test('a failed node is shown as down, and its console links to the other nodes', async () => {
  const [, b, c] = cluster.nodes;
  const seen = await open(browser, a);
  const left = await open(browser, c);
  await left.page.getByText('All 3 nodes are up.').first().waitFor();
  await cluster.kill(c);
  await seen.page.getByText('c is down; 2 of 3 nodes are up.').first().waitFor();
  const row = seen.page
    .getByRole('table', { name: 'Nodes', exact: true })
    .getByRole('row')
    .filter({ hasText: 'down' });
  assert.equal(await row.count(), 1);
  const alert = left.page.getByRole('alert');
  await alert.getByText('The request did not reach the node').first().waitFor();
  const link = alert.getByRole('link', { name: 'Node b' }).first();
  assert.equal(await link.getAttribute('href'), `${b.url}/console#/cluster`);

  // Reads and writes still succeed with one node down.
  await seen.page.goto(`${a.page}/console#/tables/raw`);
  await seen.page.getByRole('button', { name: 'Create item…' }).click();
  const dialog = seen.page.getByRole('dialog');
  await dialog.getByLabel('Key', { exact: true }).fill('still');
  await dialog.getByLabel('Value').fill('"here"');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await seen.page.getByText('Single value, no conflict').first().waitFor();
  await seen.check();
  await left.check();
});

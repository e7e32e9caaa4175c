/** Tests the Cluster page on a healthy cluster and after a node failure. */
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { launch, open, tabTo } from './browser.js';
import { send, waitUntilHealthy, start, until } from './cluster.js';

let cluster;
let browser;
let a;

before(async () => {
  cluster = await start();
  browser = await launch();
  [a] = cluster.nodes;
  await waitUntilHealthy(cluster);
  await send(a, 'PUT', 'v1/tables/raw', {});
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('console files are served with a restrictive Content Security Policy', async () => {
  for (const path of ['console', 'console/main.js', 'console/style.css']) {
    const response = await fetch(`${a.page}/${path}`);
    assert.equal(response.status, 200);
    assert.match(response.headers.get('content-security-policy'), /^default-src 'none'; /u);
  }
  assert.equal((await fetch(`${a.page}/console/nothing.js`)).status, 404);
});

test('locating an item shows its preference list and survives a reload', async () => {
  const { page, check } = await open(browser, a);
  await page.getByText('All 3 nodes are up.').first().waitFor();
  await page.getByRole('img', { name: /^Hash ring with 16 partitions/u }).waitFor();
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

test('a failing job is shown with its progress and its error as text', async () => {
  const { page, check } = await open(browser, a);
  await page.getByText('No job reports unfinished work.').waitFor();
  const job = {
    name: 'index_backfill',
    subject: 'orders',
    node: 'b',
    state: 'failing',
    stalled_seconds: 90,
    progress: { done: 1, total: 3 },
    remaining_seconds: 7200,
    last_error: '<b>full</b>',
  };
  const progress = { done: 2 ** 30, total: 2 ** 32, unit: 'bytes' };
  const rebuild = { ...job, name: 'rebuild', state: 'running', progress, last_error: null };
  const json = { jobs: [job, rebuild], unreachable_nodes: ['c'], outdated_nodes: [] };
  await page.route('**/v1/jobs', (route) => route.fulfill({ json }));
  await page.getByText('No report from c.').waitFor();
  const row = await page.getByRole('row', { name: 'index_backfill' }).textContent();
  assert.match(row, /failing for 1 min33%2 h<b>full<\/b>$/u);
  await page.getByRole('cell', { name: '25%: 1.0 GiB done, 3.0 GiB left' }).waitFor();
  await check();
});

test('a hidden tab stops polling', async () => {
  const { page, check } = await open(browser, a);
  await page.getByText('All 3 nodes are up.').first().waitFor();
  // Each poll starts with a request for the cluster status.
  let pollCount = 0;
  page.on('request', (request) => (pollCount += request.url().endsWith('/v1/cluster') ? 1 : 0));
  const hide = (isHidden) =>
    page.evaluate((value) => {
      Object.defineProperty(document, 'hidden', { value, configurable: true });
      document.dispatchEvent(new Event('visibilitychange'));
    }, isHidden);
  await until('the visible tab polls', () => pollCount > 0);
  await hide(true);
  pollCount = 0;
  // Wait for two polling intervals. A slow machine cannot make this assertion fail.
  await page.waitForTimeout(5_000);
  assert.equal(pollCount, 0);
  await hide(false);
  await until('polling resumes', () => pollCount > 0);
  await check();
});

test('the status becomes an error while the node that serves it hangs', async () => {
  const { page, check } = await open(browser, a);
  const healthy = page.locator('main').getByText('All 3 nodes are up.');
  await healthy.waitFor();
  a.pause();
  try {
    await page.locator('.lead').getByText('The node did not respond within 10 seconds.').waitFor();
    assert.equal(await healthy.count(), 0);
  } finally {
    a.resume();
  }
  await healthy.waitFor();
  await waitUntilHealthy(cluster);
  await check();
});

test('a failed node is shown as down, and its console links to the other nodes', async () => {
  const [, b, c] = cluster.nodes;
  const survivor = await open(browser, a);
  const failed = await open(browser, c);
  await failed.page.getByText('All 3 nodes are up.').first().waitFor();
  await cluster.kill(c);
  await survivor.page.getByText('c is down; 2 of 3 nodes are up.').first().waitFor();
  const row = survivor.page
    .getByRole('table', { name: 'Nodes', exact: true })
    .getByRole('row')
    .filter({ hasText: 'down' });
  assert.equal(await row.count(), 1);
  const alert = failed.page.getByRole('alert');
  await alert.getByText('The request did not reach the node').first().waitFor();
  const link = alert.getByRole('link', { name: 'Node b' }).first();
  assert.equal(await link.getAttribute('href'), `${b.url}/console#/cluster`);

  // Reads and writes still succeed with one node down.
  await survivor.page.goto(`${a.page}/console#/tables/raw`);
  await survivor.page.getByRole('button', { name: 'Create item…' }).click();
  const dialog = survivor.page.getByRole('dialog');
  await dialog.getByLabel('Key', { exact: true }).fill('still');
  await dialog.getByLabel('Value').fill('"here"');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await survivor.page.getByText('Single value, no conflict').first().waitFor();
  await survivor.check();
  await failed.check();
});

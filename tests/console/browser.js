/**
 * Browser helpers that detect script errors, security violations and accessibility problems.
 */
import assert from 'node:assert/strict';
import { existsSync, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { delimiter, join } from 'node:path';
import { chromium } from 'playwright-core';
import { TIMEOUT_MS } from './cluster.js';

function findChromium() {
  const directories = (process.env.PATH ?? '').split(delimiter);
  const names = ['chromium', 'chromium-browser', 'google-chrome'];
  const paths = directories.flatMap((directory) => names.map((name) => join(directory, name)));
  const executable = paths.find(existsSync);
  if (!executable) throw new Error('chromium not found on PATH');
  return executable;
}

export const launch = () => chromium.launch({ executablePath: findChromium() });

/**
 * Opens a console route. The returned `check` fails if the page contacted another origin, violated
 * its Content Security Policy, threw an error or executed an injected script.
 */
export async function open(browser, node, hash = '', options = {}, accessKey = '') {
  const context = await browser.newContext({ viewport: { width: 1400, height: 900 }, ...options });
  context.setDefaultTimeout(TIMEOUT_MS);
  if (accessKey)
    await context.addInitScript((key) => (sessionStorage['kinfold-key'] ??= key), accessKey);
  const page = await context.newPage();
  const violations = [];
  page.on('pageerror', (error) => violations.push(`error: ${error.stack}`));
  page.on('console', (message) => {
    // The browser logs every non-2xx response, including those that the console expects.
    const isStatus = message.text().startsWith('Failed to load resource');
    if (message.type() === 'error' && !isStatus) violations.push(`console: ${message.text()}`);
  });
  page.on('dialog', async (dialog) => {
    violations.push(`injected script ran: ${dialog.message()}`);
    await dialog.dismiss();
  });
  page.on('request', (request) => {
    const { origin, protocol } = new URL(request.url());
    if (protocol !== 'data:' && origin !== node.page)
      violations.push(`cross-origin request: ${request.url()}`);
    if (/kf_/u.test(request.url())) violations.push(`access key in URL: ${request.url()}`);
  });
  await page.goto(`${node.page}/console${hash}`);
  return {
    page,
    async check() {
      assert.deepEqual(violations, []);
      await context.close();
    },
  };
}

const AXE = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8');

/** Returns the accessibility violations that axe-core finds on the page. */
export async function accessibilityViolations(page) {
  await page.evaluate(AXE);
  const { violations } = await page.evaluate(() => globalThis.axe.run(document));
  return violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`);
}

/** Presses Tab until the element has the focus, and throws if it is never reached. */
export async function tabTo(page, locator) {
  for (let presses = 0; presses < 60; presses += 1) {
    if (await locator.evaluate((element) => element === document.activeElement)) return;
    await page.keyboard.press('Tab');
  }
  throw new Error(`${locator} is not reachable with Tab`);
}

// Scenarios: tests that share one browser, and that fail if any of their pages misbehaves.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { createWatchedContext, launchChromium } from "./chromium.js";
import { loadPackage } from "./packages.js";
import { eventually } from "./wait.js";

/** More presses of Tab than any page of a small cluster needs. */
const MAX_TAB_STOPS = 150;
/** A scenario that fails reports this many of the last requests that got no response. */
const MAX_REPORTED_FAILURES = 20;

let browser;
after(async () => (await browser)?.close());

/** Defines a test. Its `open(url, ...otherAllowedUrls)` opens a page in a new browser profile. */
export function scenario(name, run) {
  test(name, async (t) => {
    const [contexts, problems, failures] = [[], [], []];
    const open = async (...urls) => {
      const context = await createWatchedContext(await (browser ??= launchChromium()), urls, problems);
      contexts.push(context);
      context.on("requestfailed", (request) => failures.push(`${request.failure().errorText}: ${request.url()}`));
      const page = await context.newPage();
      await page.goto(urls[0]);
      return page;
    };
    try {
      await run(t, open);
    } catch (error) {
      for (const line of [...problems, ...failures.slice(-MAX_REPORTED_FAILURES)]) t.diagnostic(line);
      for (const page of contexts.flatMap((context) => context.pages())) {
        t.diagnostic(`${page.url()}\n${await page.locator("body").ariaSnapshot({ timeout: 5000 }).catch(String)}`);
      }
      throw error;
    } finally {
      await Promise.all(contexts.map((context) => context.close()));
    }
    assert.deepEqual(problems, []);
  });
}

export const button = (scope, name) => scope.getByRole("button", { name, exact: true });

/** Waits until the element that `locator` finds shows `text`. */
export const shows = (locator, text) => locator.filter({ hasText: text, visible: true }).first().waitFor();

/** Finds the problem with `code` whose subject is `KIND/NAME`. */
export const problem = (scope, code, subject) => scope.locator(`[data-code=${code}][data-subject="${subject}"]`);

/** Follows a route of the console without loading the page again. */
export const navigate = (page, route) => page.evaluate((hash) => void (location.hash = hash), route);

/** Presses Tab until the element has the focus. */
export async function tabTo(locator) {
  await locator.waitFor();
  await eventually(async () => assert(await locator.isEnabled(), `${locator} is disabled`));
  const focused = locator.and(locator.page().locator(":focus"));
  for (let presses = 0; presses < MAX_TAB_STOPS; presses++) {
    if ((await focused.count()) > 0) return;
    await locator.page().keyboard.press("Tab");
  }
  assert.fail(`Tab does not reach ${locator}`);
}

/** Activates a link or a button with the keyboard alone. */
export async function activate(locator) {
  await tabTo(locator);
  await locator.page().keyboard.press("Enter");
}

/** Checks what the page shows now against the rules of WCAG 2.1 AA that axe-core can test. */
export async function assertAccessible(page) {
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(loadPackage("axe-core").source);
  const violations = await page.evaluate(async () => {
    const options = { runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa"], resultTypes: ["violations"] };
    const { violations } = await axe.run({ ...options, preload: false });
    return violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}: ${node.failureSummary}`));
  });
  assert.deepEqual(violations, [], `${page.url()}:\n${violations.join("\n")}`);
}

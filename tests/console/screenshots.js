// Saves each page of a console in light and dark mode, at laptop and phone width. This is a tool, not a test.
//   run screenshots.js URL DIRECTORY [ROUTE...]
// URL is what `hactl ui` prints, or a master's `/ui/` with a bearer token in TOKEN. A ROUTE looks like `#/nodes`; the
// default is each page once. Exits with 1 after a horizontal overflow or an error in a page.

import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { createWatchedContext, launchChromium, signInWithToken } from "./support/chromium.js";

const VIEWPORTS = { laptop: { width: 1366, height: 800 }, phone: { width: 390, height: 844 } };
const MAIN_ROUTES = ["#/", "#/nodes", "#/what-if", "#/workloads"];
/** The pages of one object. The first link that matches each is followed. */
const DETAIL_ROUTES = [/^#\/nodes\/./, /^#\/what-if\/node\/./, /\/deployments\/./, /\/pods\/./, /\/ingresses\/./];
/** A live page is never finished, so it gets this long to load its data. */
const SETTLE_MS = Number(process.env.SETTLE_MS ?? 2500);

const [url, dir, ...givenRoutes] = process.argv.slice(2);
if (!dir) {
  console.error("usage: screenshots.js URL DIRECTORY [ROUTE...]");
  process.exit(2);
}

const problems = [];

async function capture(page, name) {
  await setTimeout(SETTLE_MS);
  for (const [size, viewport] of Object.entries(VIEWPORTS)) {
    await page.setViewportSize(viewport);
    for (const colorScheme of ["light", "dark"]) {
      await page.emulateMedia({ colorScheme });
      // A canvas is drawn again in the frame after the change.
      await page.evaluate(() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done))));
      const path = join(dir, `${name}-${size}-${colorScheme}.png`);
      // Hiding the caret would add a style sheet, which the content security policy forbids.
      await page.screenshot({ path, fullPage: true, caret: "initial" });
      console.log(path);
    }
    const excess = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
    if (excess > 0) problems.push(`${name} is ${excess} pixels wider than a ${size}`);
  }
  await page.setViewportSize(VIEWPORTS.laptop);
}

const browser = await launchChromium();
try {
  const options = { viewport: VIEWPORTS.laptop, reducedMotion: "reduce" };
  const page = await (await createWatchedContext(browser, [url], problems, options)).newPage();
  await page.goto(url);
  if (process.env.TOKEN) {
    await capture(page, "sign-in");
    await signInWithToken(page, process.env.TOKEN);
  }
  const routes = givenRoutes.length > 0 ? givenRoutes : [...MAIN_ROUTES];
  const wanted = new Set(givenRoutes.length > 0 ? [] : DETAIL_ROUTES);
  for (const route of routes) {
    await page.evaluate((hash) => void (location.hash = hash), route);
    await capture(page, route.replace(/^#\/?/, "").replace(/[^\w.-]+/g, "_") || "overview");
    const links = await page.locator('a[href^="#/"]').evaluateAll((all) => all.map((link) => link.hash));
    for (const pattern of wanted) {
      const link = links.find((hash) => pattern.test(hash));
      if (!link) continue;
      wanted.delete(pattern);
      routes.push(link);
    }
  }
  for (const pattern of wanted) console.log(`no page links to ${pattern}`);
} finally {
  await browser.close();
}
for (const problem of problems) console.error(problem);
process.exitCode = problems.length > 0 ? 1 : 0;

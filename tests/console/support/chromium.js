// Starts Chromium, and records what must never happen in a page.

import { join } from "node:path";
import { loadPackage } from "./packages.js";
import { TIMEOUT_MS } from "./wait.js";

export const launchChromium = () =>
  loadPackage("playwright-core").chromium.launch({
    executablePath: join(import.meta.dirname, "../isolated-chromium"),
    args: [
      "--disable-background-networking",
      "--disable-component-update",
      "--disable-gpu",
      "--disable-quic",
      "--disable-sync",
      "--no-first-run",
    ],
  });

/**
 * Creates a browser profile of its own. Its uncaught errors, dialogs, violations of the content security policy and
 * requests to other hosts than those of `urls` are appended to `problems`.
 */
export async function createWatchedContext(browser, urls, problems, options) {
  // The browser does not know the certificate authorities of the cluster and the provider.
  const context = await browser.newContext({ ignoreHTTPSErrors: true, ...options });
  context.setDefaultTimeout(TIMEOUT_MS);
  const hosts = urls.map((url) => new URL(url).host);
  const checkHost = (url) => hosts.includes(new URL(url).host) || problems.push(`request to another origin: ${url}`);
  context.on("request", (request) => checkHost(request.url()));
  context.on("page", (page) => page.on("websocket", (socket) => checkHost(socket.url())));
  context.on("weberror", (error) => problems.push(`page error: ${error.error().stack}`));
  context.on("dialog", (dialog) => {
    problems.push(`script opened a dialog: ${dialog.message()}`);
    return dialog.dismiss();
  });
  // The console catches an exception in a page's rendering, and logs it.
  const isProblem = (text) => /^(CSP violation|\w*Error):/.test(text);
  context.on("console", (message) => isProblem(message.text()) && problems.push(message.text()));
  await context.addInitScript(() =>
    addEventListener("securitypolicyviolation", (event) =>
      console.error(`CSP violation: ${event.violatedDirective} in ${event.sourceFile}:${event.lineNumber}`),
    ),
  );
  return context;
}

/** Signs in on a master's sign-in page with a bearer token. */
export async function signInWithToken(page, token) {
  await page.getByLabel("Token").fill(token);
  await page.getByRole("button", { name: "Sign in", exact: true }).click();
  await page.getByTestId("user").waitFor({ state: "attached" });
}

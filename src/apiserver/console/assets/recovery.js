// Loads again what failed to load. Chromium aborts all requests whenever a network interface of the machine changes,
// which on a local cluster happens for every pod, and a master can fail while it serves the page.
//
// This is a classic script without imports, so that it runs first and depends on no other request.

"use strict";
{
  const RELOADS_KEY = "hactl.reloads";
  const MAX_ATTEMPTS = 6;
  const FIRST_DELAY_MS = 200;
  /** Reloads that are further apart than this do not count as attempts at the same load. */
  const FORGET_MS = 60_000;

  const pause = (attempt) => new Promise((resolve) => setTimeout(resolve, FIRST_DELAY_MS * 2 ** attempt));
  let reloading = false;

  /** A browser remembers that a module failed for as long as the document lives, so only a reload helps. */
  const reload = async () => {
    if (reloading) return;
    reloading = true;
    const last = JSON.parse(sessionStorage.getItem(RELOADS_KEY));
    for (let attempt = last && Date.now() - last.time < FORGET_MS ? last.count : 0; attempt < MAX_ATTEMPTS; attempt++) {
      await pause(attempt);
      // Without a server, a reload would replace this page with the browser's error page.
      const response = await fetch("./", { cache: "no-store", signal: AbortSignal.timeout(5000) }).catch(() => null);
      if (!response?.ok) continue;
      sessionStorage.setItem(RELOADS_KEY, JSON.stringify({ count: attempt + 1, time: Date.now() }));
      return location.reload();
    }
    const message = document.createElement("p");
    message.setAttribute("role", "alert");
    message.textContent = "The console could not be loaded. Check that its server is running, and reload the page.";
    document.getElementById("loading")?.remove();
    document.getElementById("app").replaceChildren(message);
  };

  const attempts = new Map();

  /** A reload could interrupt a sign-in, and a stylesheet does not need one. */
  const reloadStylesheet = async (link) => {
    const attempt = attempts.get(link.href) ?? 0;
    if (attempt >= MAX_ATTEMPTS) return;
    attempts.set(link.href, attempt + 1);
    await pause(attempt);
    link.replaceWith(link.cloneNode());
  };

  const onError = ({ target }) => {
    if (target instanceof HTMLScriptElement) reload();
    else if (target instanceof HTMLLinkElement && target.rel === "stylesheet") reloadStylesheet(target);
  };
  // The error events of elements do not bubble.
  addEventListener("error", onError, { capture: true });
  addEventListener("hactl-import-failed", reload);
  addEventListener("hactl-loaded", () => sessionStorage.removeItem(RELOADS_KEY));
}

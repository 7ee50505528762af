// The entry point: shows the sign-in page or the console, depending on the session.

import { ErrorState, Loading } from "./components.js";
import { SignInPage } from "./pages/sign-in.js";
import { session, startSession } from "./session.js";
import { useStore } from "./store.js";
import { html, render, useEffect, useState } from "./view.js";

function App() {
  const { phase, config, user, error } = useStore(session);
  // The key discards everything that was loaded for another user.
  if (phase === "signed-in") return html`<${LazyShell} key=${user.username} config=${config} user=${user} />`;
  if (phase === "signed-out" && config.mode === "master")
    return html`<${SignInPage} config=${config} reason=${error} />`;
  return html`<${Starting} error=${error} />`;
}

function Starting({ error }) {
  return html`<main>${error ? html`<${ErrorState} error=${error} />` : html`<${Loading} />`}</main>`;
}

/**
 * Loads the rest of the console after sign-in, because a master limits the requests of an anonymous connection. All
 * pages are loaded at once, so that they work even if this master fails later.
 */
function LazyShell(props) {
  const [{ Shell, error }, setModule] = useState({});
  // recovery.js listens to both events.
  useEffect(() => {
    import("./shell.js").then(
      (module) => {
        dispatchEvent(new Event("hactl-loaded"));
        setModule(module);
      },
      (cause) => {
        console.warn("failed to load the console:", cause);
        dispatchEvent(new Event("hactl-import-failed"));
        setModule({ error: new Error("A part of the console is missing. If this message stays, reload the page.") });
      },
    );
  }, []);
  return Shell ? html`<${Shell} ...${props} />` : html`<${Starting} error=${error} />`;
}

document.getElementById("loading").remove();
render(html`<${App} />`, document.getElementById("app"));
startSession();

// The sign-in page of a master: single sign-on if it is configured, and a bearer token in any case.

import { Notice } from "../components.js";
import { capitalize, printable, sentence } from "../format.js";
import { signInWithToken, startSingleSignOn } from "../session.js";
import { html, useEffect, useState } from "../view.js";

/** `reason` is the error that ended the last session or the last attempt, if any. */
export function SignInPage({ config, reason }) {
  const [failure, setFailure] = useState(null);
  const [busy, setBusy] = useState(false);
  useEffect(() => void (document.title = "Sign in · hactl"), []);

  const attempt = async (signIn) => {
    if (busy) return;
    setBusy(true);
    setFailure(null);
    await signIn().catch(setFailure);
    setBusy(false);
  };
  const submit = (event) => {
    event.preventDefault();
    attempt(() => signInWithToken(new FormData(event.target).get("token").trim()));
  };
  const error = failure ?? reason;
  return html`
    <main class="sign-in">
      <div class="card stack">
        <h1 class="brand"><img src="favicon.svg" alt="" width="28" height="28" />Sign in to hactl</h1>
        ${error && html`<${Notice} tone="bad" role="alert">${capitalize(sentence(error.message))}<//>`}
        ${
          config.oidcIssuer &&
          html`
            <div class="field">
              <button type="button" class="primary" aria-disabled=${busy} onClick=${() => attempt(startSingleSignOn)}>
                Sign in with single sign-on
              </button>
              <p class="hint">${printable(config.oidcIssuer)}</p>
            </div>
            <p class="divider">or</p>
          `
        }
        <form class="stack" onSubmit=${submit}>
          <label class="field">
            Token
            <input name="token" type="password" required autocomplete="off" aria-describedby="token-hint" />
          </label>
          <button type="submit" class=${config.oidcIssuer ? "" : "primary"} aria-disabled=${busy}>Sign in</button>
        </form>
        <p class="hint" id="token-hint">
          <code>kubectl create token NAME</code> prints a token for a ServiceAccount. To use your kubeconfig instead,
          run${" "}<code>hactl ui</code>.
        </p>
      </div>
    </main>
  `;
}

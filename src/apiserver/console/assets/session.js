// Signing in and out, and finding out who the user is. Tabs tell each other, because they share one cookie.
// Behind `hactl ui` (mode `proxy`), the user is that of the kubeconfig and there is nothing to sign in to.

import { forgetAccess } from "./access.js";
import { ApiError, request, sessionEvents } from "./api.js";
import { Backoff, sleep } from "./retry.js";
import { redirect, route } from "./router.js";
import { replaceSessionKey, sessionKey, storedSessionKey } from "./session-key.js";
import { Store } from "./store.js";

const RETURN_ROUTE = "hactl.return-route";
/** How long a new tab waits for the key of another tab before it shows the sign-in page. A later answer works too. */
const KEY_WAIT_MS = 200;

/** `{phase: "starting" | "signed-out" | "signed-in", config, user, error}`; `error` says why nobody is signed in. */
export const session = new Store({ phase: "starting", config: null, user: null, error: null });

/** Stands for a user who may read the status, but whom a master without a quorum cannot name. */
export const UNNAMED_USER = { username: "" };

const tabs = new BroadcastChannel("hactl.session");

function enter(phase, { user = null, error = null } = {}) {
  if (user?.username !== session.value.user?.username) forgetAccess();
  session.set({ ...session.value, phase, user, error });
}

/** Resumes the session of this tab or of another one, or completes a single sign-on. */
export async function startSession() {
  const query = new URLSearchParams(location.search);
  // The authorization code must not stay in the address bar or the history.
  if (location.search) history.replaceState(null, "", location.pathname + location.hash);
  // The first request generates a key if there is none.
  const hadKey = Boolean(storedSessionKey());
  try {
    const config = await untilAnswered(() => request("/ui/auth/config", { refresh: false }));
    session.set({ ...session.value, config });
  } catch (error) {
    return enter("starting", { error });
  }
  sessionEvents.addEventListener("expired", onExpired);
  if (session.value.config.mode === "proxy") return identify();

  tabs.onmessage = ({ data }) => onTabMessage(data);
  if (query.has("state") && sessionStorage.getItem(RETURN_ROUTE)) return finishSingleSignOn(query);
  tabs.postMessage({ type: "key-wanted" });
  if (hadKey) return identify();
  const ownKey = sessionKey();
  await sleep(KEY_WAIT_MS);
  if (ownKey === storedSessionKey()) enter("signed-out");
}

/** Signs in with a bearer token. @throws {ApiError} */
export async function signInWithToken(token) {
  await post("token", { token });
  await completeSignIn();
}

/** Leaves the page for the identity provider. @throws {ApiError} */
export async function startSingleSignOn() {
  const { url } = await post("oidc/start");
  sessionStorage.setItem(RETURN_ROUTE, JSON.stringify(route.value));
  location.assign(url);
}

/** Ends the session in all tabs. */
export async function signOut() {
  const logout = post("logout");
  // Without its key the cookie is useless, so the session ends even if the server cannot be reached.
  tabs.postMessage({ type: "signed-out" });
  forgetSession();
  await logout.catch((error) => console.warn("failed to delete the session cookie:", error.message));
}

function forgetSession() {
  sessionStorage.clear();
  enter("signed-out");
  redirect();
}

async function finishSingleSignOn(query) {
  redirect(...JSON.parse(sessionStorage.getItem(RETURN_ROUTE)));
  sessionStorage.removeItem(RETURN_ROUTE);
  try {
    if (!query.has("code")) {
      // Anyone can write the query, so only an OAuth error code is repeated.
      const code = /^[a-z_]{1,40}$/.exec(query.get("error") ?? "")?.[0] ?? "no authorization code";
      throw new ApiError(401, `The identity provider did not sign you in: ${code}`);
    }
    await post("oidc/finish", { code: query.get("code"), state: query.get("state") });
    await completeSignIn();
  } catch (error) {
    enter("signed-out", { error });
  }
}

function completeSignIn() {
  tabs.postMessage({ type: "key", key: sessionKey(), fresh: true });
  return identify();
}

async function identify() {
  const body = { apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" };
  const key = sessionKey();
  try {
    const url = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    const review = await untilAnswered(() =>
      request(url, { method: "POST", body }).catch(async (error) => {
        if (error.code === 503) await enterWithoutQuorum(key);
        throw error;
      }),
    );
    if (key === storedSessionKey()) enter("signed-in", { user: review.status.userInfo });
  } catch (error) {
    if (key !== storedSessionKey()) return;
    const expected = error.code === 401 && session.value.config.mode === "master";
    enter("signed-out", { error: expected ? null : error });
  }
}

/** Without a quorum, a master serves only `/hactl/v1/*`, and that is when the Overview is needed most. */
async function enterWithoutQuorum(key) {
  if (session.value.phase === "signed-in") return;
  try {
    await request("/hactl/v1/history");
    if (key === storedSessionKey()) enter("signed-in", { user: UNNAMED_USER });
  } catch (error) {
    // A user who may not read the status has to wait for the quorum.
    if (error.code !== 403) throw error;
  }
}

function onExpired() {
  if (session.value.phase !== "signed-in") return;
  const message =
    session.value.config.mode === "proxy"
      ? "The cluster no longer accepts the credentials of your kubeconfig. Renew them and run hactl ui again."
      : "Your session has ended. Sign in again.";
  enter("signed-out", { error: new ApiError(401, message) });
}

function onTabMessage({ type, key, fresh }) {
  const signedIn = session.value.phase === "signed-in";
  if (type === "key-wanted" && signedIn) tabs.postMessage({ type: "key", key: sessionKey() });
  if (type === "signed-out") forgetSession();
  if (type === "key" && (fresh || !signedIn)) {
    replaceSessionKey(key);
    identify();
  }
}

/** A repetition does no harm: at worst, the provider refuses a code whose first response was lost anyway. */
function post(endpoint, body = {}) {
  return request(`/ui/auth/${endpoint}`, { method: "POST", body, refresh: false, repeat: true });
}

/** Repeats a request while it fails transiently, and shows the failure meanwhile. */
async function untilAnswered(send) {
  for (const backoff = new Backoff(); ; await backoff.wait()) {
    try {
      return await send();
    } catch (error) {
      if (!error.transient) throw error;
      if (session.value.phase !== "signed-in") enter(session.value.phase, { error });
    }
  }
}

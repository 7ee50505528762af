// The page's half of a session. The other half is an HttpOnly cookie that holds the user's token, encrypted under
// this key. Neither half is a credential without the other. Tabs share the cookie, so they must share the key too.

const STORAGE_KEY = "hactl.session-key";
const KEY_BYTES = 32;

/** Returns the key of this tab, or `null` if it has none yet. */
export function storedSessionKey() {
  return sessionStorage.getItem(STORAGE_KEY);
}

/** Returns the key of this tab, and generates one if needed. */
export function sessionKey() {
  return storedSessionKey() ?? replaceSessionKey();
}

/** Stores and returns a key: that of another tab, or by default a random one. */
export function replaceSessionKey(key = randomKey()) {
  sessionStorage.setItem(STORAGE_KEY, key);
  return key;
}

function randomKey() {
  const base64 = btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(KEY_BYTES))));
  return base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

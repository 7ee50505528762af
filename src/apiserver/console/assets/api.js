// The client of the API server: requests, line streams and WebSockets, each with the session key.
// After a 401, the session is refreshed once and the request is repeated.

import { sleep } from "./retry.js";
import { sessionKey } from "./session-key.js";

const REQUEST_TIMEOUT_MS = 30_000;
/** The delays before the repetitions of a request that was lost. */
const REPEAT_DELAYS_MS = [100, 300, 900];

/** The content types of the three kinds of patch. */
export const MERGE_PATCH = "application/merge-patch+json";
export const STRATEGIC_MERGE_PATCH = "application/strategic-merge-patch+json";
export const JSON_PATCH = "application/json-patch+json";

/** Dispatches `expired` when the session has ended and cannot be refreshed. */
export const sessionEvents = new EventTarget();

/** A failed request. `code` is the HTTP status, or 0 if there was no response. `status` is the `Status` object. */
export class ApiError extends Error {
  constructor(code, message, status = null) {
    super(message);
    this.code = code;
    this.status = status;
  }

  /** Whether the same request may succeed later. */
  get transient() {
    return this.code === 0 || this.code === 429 || this.code >= 500;
  }
}

/** A template tag that encodes each interpolated value as one path segment. */
export function path(strings, ...values) {
  return strings.reduce((text, string, index) => text + encodeURIComponent(values[index - 1]) + string);
}

/** Adds query parameters to a URL, except those that are empty, `null` or `undefined`. */
export function withQuery(url, parameters) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => (value ?? "") !== "")).toString();
  return query ? `${url}${url.includes("?") ? "&" : "?"}${query}` : url;
}

/**
 * Sends a request and returns the JSON of the response, or `null` if it is empty.
 *
 * @param {string} url
 * @param {{method?: string, body?: any, contentType?: string, accept?: string, signal?: AbortSignal,
 *   text?: boolean, refresh?: boolean, repeat?: boolean}} [options] `text` returns the body as it is.
 *   `refresh: false` reports a 401 without an attempt to refresh the session. `repeat` sends the request again if it
 *   gets no response; by default only a GET is repeated, because a write may have taken effect.
 * @throws {ApiError}
 */
export async function request(url, options = {}) {
  const timeout = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const signal = options.signal ? AbortSignal.any([options.signal, timeout]) : timeout;
  const { method = "GET", repeat = method === "GET" } = options;
  for (let attempt = 0; ; attempt++) {
    try {
      const response = await send(url, { ...options, signal });
      const text = await response.text().catch(throwNetworkError);
      if (options.text) return text;
      return text ? JSON.parse(text) : null;
    } catch (error) {
      if (!repeat || error.code !== 0 || signal.aborted || attempt === REPEAT_DELAYS_MS.length) throw error;
    }
    await sleep(REPEAT_DELAYS_MS[attempt], signal);
  }
}

/** Patches an object and returns the result. */
export function patch(url, body, contentType = MERGE_PATCH) {
  return request(withQuery(url, { fieldManager: "hactl-console" }), { method: "PATCH", body, contentType });
}

/**
 * Calls `onDocument` with each line of a JSON stream. Resolves when the server ends the stream.
 *
 * @throws {ApiError}
 */
export async function stream(url, signal, onDocument) {
  const response = await send(url, { signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (;;) {
    const { done, value } = await reader.read().catch(throwNetworkError);
    if (done) return;
    const lines = value.split("\n");
    lines[0] = partial + lines[0];
    partial = lines.pop();
    for (const line of lines) if (line) onDocument(JSON.parse(line));
  }
}

/**
 * Receives the messages of a WebSocket until it closes or `signal` aborts. A browser does not reveal why a handshake
 * failed, so a caller that gets `opened: false` must find out with an ordinary request.
 *
 * @param {{signal: AbortSignal, onOpen?: () => void, onMessage: (data: string | ArrayBuffer) => void}} options
 * @returns {Promise<{opened: boolean, clean: boolean}>}
 */
export function receive(url, { signal, onOpen, onMessage }) {
  return new Promise((resolve) => {
    if (signal.aborted) return resolve({ opened: false, clean: false });
    const protocols = ["binary.k8s.io", `session.hactl.io.${sessionKey()}`];
    const socket = new WebSocket(location.origin.replace(/^http/, "ws") + url, protocols);
    let opened = false;
    const finish = (event) => {
      signal.removeEventListener("abort", finish);
      socket.onopen = socket.onmessage = socket.onclose = null;
      socket.close();
      resolve({ opened, clean: event.code === 1000 });
    };
    signal.addEventListener("abort", finish);
    socket.binaryType = "arraybuffer";
    socket.onmessage = (event) => onMessage(event.data);
    socket.onclose = finish;
    socket.onopen = () => {
      opened = true;
      onOpen?.();
    };
  });
}

async function send(url, options) {
  const key = sessionKey();
  try {
    return await sendOnce(url, options);
  } catch (error) {
    if (error.code !== 401 || options.refresh === false) throw error;
  }
  try {
    await refreshSession();
    return await sendOnce(url, options);
  } catch (error) {
    // If another tab has handed over its key meanwhile, the failure says nothing about the new session.
    if (error.code === 401 && key === sessionKey()) sessionEvents.dispatchEvent(new Event("expired"));
    throw error;
  }
}

async function sendOnce(url, { method = "GET", body, contentType = "application/json", accept, signal }) {
  const headers = { Accept: accept ?? "application/json, */*", "X-Hactl-Session": sessionKey() };
  if (body !== undefined) headers["Content-Type"] = contentType;
  // Without `no-store`, Chromium queues equal requests behind the first, which for a stream does not end.
  const init = { method, headers, body: JSON.stringify(body), signal, cache: "no-store", redirect: "error" };
  const response = await fetch(url, init).catch(throwNetworkError);
  if (response.ok) return response;
  const status = await response.json().catch(() => null);
  throw new ApiError(response.status, status?.message || `The server responded with ${response.status}.`, status);
}

function throwNetworkError(error) {
  throw new ApiError(0, `The server ${error.name === "TimeoutError" ? "did not respond" : "cannot be reached"}.`);
}

let refreshing = null;

/** Providers revoke a refresh token that is used twice, so requests share one refresh and tabs take turns. */
function refreshSession() {
  refreshing ??= navigator.locks
    .request("hactl.refresh", () => request("/ui/auth/refresh", { method: "POST", body: {}, refresh: false }))
    .catch((error) => {
      throw error.transient ? error : new ApiError(401, error.message);
    })
    .finally(() => (refreshing = null));
  return refreshing;
}

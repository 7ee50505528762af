// An HTTP client that, unlike fetch, takes certificates and sends any header.

import http from "node:http";
import https from "node:https";
import { text } from "node:stream/consumers";
import { TIMEOUT_MS } from "./wait.js";

/** Sends a request with an optional JSON `body`. The other options are those of `https.request`. */
export function send(url, { body, headers, ...options } = {}) {
  return new Promise((resolve, reject) => {
    const request = (url.startsWith("https:") ? https : http).request(url, {
      method: body ? "POST" : "GET",
      headers: { ...(body && { "Content-Type": "application/json" }), ...headers },
      signal: AbortSignal.timeout(TIMEOUT_MS),
      ...options,
    });
    request.on("error", reject);
    request.on("response", (response) => {
      text(response).then((content) => resolve({ status: response.statusCode, content }), reject);
    });
    request.end(body && JSON.stringify(body));
  });
}

// Asks the API server what the user may do, in order to hide the rest. The server authorizes each request anyway.

import { request } from "./api.js";
import { useConnectionReport } from "./live.js";
import { Backoff } from "./retry.js";
import { useEffect, useState } from "./view.js";

const CACHE_MS = 60_000;
const MAX_CACHED = 500;

/** Maps the JSON of a question to `{time, promise, allowed}`. */
const answers = new Map();

/** Forgets all answers, for when the user changes. */
export function forgetAccess() {
  answers.clear();
}

/**
 * Returns whether the user may do something, or `undefined` until that is known or if `attributes` is `null`.
 *
 * @param {?{verb: string, path?: string, group?: string, resource?: string, subresource?: string, namespace?: string,
 *   name?: string}} attributes Those of a SelfSubjectAccessReview; with `path`, those of a non-resource URL.
 * @returns {boolean | undefined}
 */
export function useAccess(attributes) {
  const key = JSON.stringify(attributes);
  const [answer, setAnswer] = useState(null);
  useEffect(() => {
    if (!attributes) return;
    const controller = new AbortController();
    (async () => {
      for (const backoff = new Backoff(); !controller.signal.aborted; await backoff.wait(controller.signal)) {
        const allowed = await ask(key, attributes);
        if (controller.signal.aborted) return;
        setAnswer({ key, allowed });
        if (allowed !== undefined) return;
      }
    })();
    return () => controller.abort();
  }, [key]);
  const answered = answer?.key === key;
  useConnectionReport(answered && answer.allowed === undefined);
  return (answered ? answer.allowed : undefined) ?? answers.get(key)?.allowed;
}

/** Resolves to the answer, or to `undefined` if the question should be asked again. */
function ask(key, attributes) {
  const cached = answers.get(key);
  if (cached && Date.now() - cached.time < CACHE_MS) return cached.promise;
  if (answers.size >= MAX_CACHED) answers.clear();
  const spec = attributes.path ? { nonResourceAttributes: attributes } : { resourceAttributes: attributes };
  const body = { apiVersion: "authorization.k8s.io/v1", kind: "SelfSubjectAccessReview", spec };
  const entry = { time: Date.now(), allowed: cached?.allowed };
  entry.promise = request("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", { method: "POST", body }).then(
    (review) => (entry.allowed = Boolean(review.status?.allowed)),
    (error) => {
      entry.time = 0;
      // A user who may not ask is offered everything, and sees the server's refusal.
      return error.transient || error.code === 401 ? undefined : true;
    },
  );
  answers.set(key, entry);
  return entry.promise;
}

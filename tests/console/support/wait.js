// Waiting for conditions.

import { setTimeout } from "node:timers/promises";

/** Limit for any condition on a loaded machine. Conditions are polled, so a fast machine does not wait. */
export const TIMEOUT_MS = Number(process.env.TIMEOUT_SECONDS ?? 90) * 1000;
const POLL_INTERVAL_MS = 150;

/** Calls `check` until it does not throw, and returns its result. Throws its last error after the limit. */
export async function eventually(check) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await setTimeout(POLL_INTERVAL_MS);
  }
}

// The status of the control plane. The shell holds the tab's only status stream, and all pages read it from here.

import { Store, useStore } from "./store.js";

/** The shell's latest result of `useStream` for `/hactl/v1/status`. */
export const clusterStatus = new Store({ data: null, loading: true, error: null, stale: false });

/** Returns `{data, loading, error, stale}` for the status. `data` is `null` for a user who may not read it. */
export function useClusterStatus() {
  return useStore(clusterStatus);
}

// Hooks that keep API data current: by polling, from a line stream, or by list and watch.
//
// Each returns `{loading, error, stale}` beside its data. Transient failures are retried for as long as the component
// exists; meanwhile the last data stays and `stale` is true. `error` is set only when there is no data to show.
// A `null` URL loads nothing, and stays `loading`.

import { ApiError, receive, request, stream, withQuery } from "./api.js";
import { Backoff, Watchdog, sleep } from "./retry.js";
import { Store, useStore } from "./store.js";
import { useEffect, useState } from "./view.js";

const LIST_CHUNK = 500;
/** The most objects that one list holds. */
export const MAX_OBJECTS = 20_000;
/** Watch events are rendered together, at most this often. */
const BATCH_MS = 200;
/** The server ends each watch after this time, so a longer silence means that the connection is dead. */
const WATCH_TIMEOUT_SECONDS = 60;
const WATCH_SILENCE_MS = (WATCH_TIMEOUT_SECONDS + 10) * 1000;
/** After this many refused WebSockets in a row, a list is polled. The user may lack the verb `watch`. */
const MAX_REFUSED_WATCHES = 3;
const POLL_MS = 5000;
const MAX_SILENCE_FACTOR = 4;

const LOADING = { data: null, loading: true, error: null, stale: false };
const NO_ITEMS = [];

/** The number of streams and watches that are trying to reconnect. */
export const brokenConnections = new Store(0);

const visible = new Store(!document.hidden);
document.addEventListener("visibilitychange", () => visible.set(!document.hidden));

let watchGeneration = new AbortController();

/** Makes all watches resume on new connections, because the master at the other end may be gone. */
export function reconnectWatches() {
  watchGeneration.abort();
  watchGeneration = new AbortController();
}

/** Returns a signal that aborts at the next call of `reconnectWatches`. */
export function reconnectSignal() {
  return watchGeneration.signal;
}

/** Runs `load(signal, sink)` while `active`, and again when `url` or `version` changes. Data never outlives its URL. */
function useSource(url, { active = true, version = 0 }, load) {
  const [state, setState] = useState({ url, ...LOADING });
  useEffect(() => {
    if (!url || !active) return;
    const controller = new AbortController();
    const update = (change) => {
      if (controller.signal.aborted) return;
      setState((old) => ({ url, ...change(old.url === url ? old : LOADING) }));
    };
    const sink = {
      data: (data) => update(() => ({ data, loading: false, error: null, stale: false })),
      error: (error) =>
        update(({ data }) =>
          data && error.transient
            ? { data, loading: false, error: null, stale: true }
            : { data: null, loading: false, error, stale: Boolean(error.transient) },
        ),
    };
    load(controller.signal, sink).catch(sink.error);
    return () => controller.abort();
  }, [url, active, version]);
  return state.url === url ? state : LOADING;
}

/** Counts the component in `brokenConnections` while `stale` is true. */
export function useConnectionReport(stale) {
  useEffect(() => {
    if (!stale) return;
    brokenConnections.set(brokenConnections.value + 1);
    return () => brokenConnections.set(brokenConnections.value - 1);
  }, [stale]);
}

/**
 * Gets a URL, and again every `intervalMs` while the tab is visible. The other options are those of `request`.
 *
 * @returns {{data: any, loading: boolean, error: ?ApiError, stale: boolean, reload: () => void}}
 */
export function useFetch(url, { intervalMs = 0, accept, text } = {}) {
  const [version, setVersion] = useState(0);
  const active = useStore(visible) || !intervalMs;
  const state = useSource(url, { active, version }, async (signal, sink) => {
    while (!signal.aborted) {
      try {
        sink.data(await request(url, { signal, accept, text }));
        if (!intervalMs) return;
      } catch (error) {
        if (!error.transient && !(intervalMs && error.code === 404)) throw error;
        sink.error(error);
      }
      await sleep(intervalMs || POLL_MS / 2, signal);
    }
  });
  return { ...state, reload: () => setVersion((old) => old + 1) };
}

/**
 * Returns the latest document of a line stream, and reconnects if it is silent for `silenceMs`. The stream is closed
 * while the tab is hidden, because all tabs share six HTTP/1.1 connections.
 *
 * @returns {{data: any, loading: boolean, error: ?ApiError, stale: boolean}}
 */
export function useStream(url, { silenceMs = Infinity } = {}) {
  const state = useSource(url, { active: useStore(visible) }, async (signal, sink) => {
    const backoff = new Backoff();
    // Each timeout in a row extends the next, so that a slow link connects in the end.
    let silences = 0;
    while (!signal.aborted) {
      const watchdog = new Watchdog(silenceMs * Math.min(1 + silences, MAX_SILENCE_FACTOR));
      // A stream that may be silent cannot notice a dead master by itself.
      const restart = silenceMs < Infinity ? watchdog.signal : reconnectSignal();
      try {
        await stream(url, AbortSignal.any([signal, restart]), (data) => {
          silences = 0;
          watchdog.timeoutMs = silenceMs;
          watchdog.feed();
          backoff.reset();
          sink.data(data);
        });
      } catch (error) {
        if (!error.transient) throw error;
        if (watchdog.signal.aborted) silences++;
        sink.error(error);
      } finally {
        watchdog.stop();
      }
      await backoff.wait(signal);
    }
  });
  useConnectionReport(state.stale);
  return state;
}

/**
 * Lists a collection and keeps it current with a watch. `items` is sorted by namespace and name, and is a new array
 * after each change. `truncated` says that the collection has more than `MAX_OBJECTS`.
 *
 * @param {?string} collection The path, such as `/api/v1/pods`.
 * @param {{labelSelector?: string, fieldSelector?: string}} [selectors]
 * @returns {{items: object[], truncated: boolean, loading: boolean, error: ?ApiError, stale: boolean}}
 */
export function useList(collection, selectors = {}) {
  const url = collection && withQuery(collection, selectors);
  const { data, ...state } = useSource(url, {}, (signal, sink) => new Reflector(url, signal, sink).run());
  useConnectionReport(state.stale);
  return { ...state, items: data?.items ?? NO_ITEMS, truncated: data?.truncated ?? false };
}

/** Watches one object of a collection. `object` is `null` while it is loading or does not exist. */
export function useObject(collection, name) {
  const { items, ...state } = useList(collection, { fieldSelector: `metadata.name=${name}` });
  return { ...state, object: items[0] ?? null };
}

/** Mirrors a collection in memory. Upstream: client-go's `Reflector`. */
class Reflector {
  #objects = new Map();
  #truncated = false;
  /** Where the watch resumes; `null` if the collection must be listed. */
  #resourceVersion = null;
  #refusedWatches = 0;
  #backoff = new Backoff();
  #batchTimer = null;

  constructor(url, signal, sink) {
    Object.assign(this, { url, signal, sink });
  }

  async run() {
    while (!this.signal.aborted) {
      try {
        if (this.#resourceVersion === null) await this.#list();
        await this.#watch();
      } catch (error) {
        if (this.#batchTimer) this.#publish();
        if (error.code === 410) this.#resourceVersion = null;
        else if (error.transient) this.sink.error(error);
        else throw error;
      }
      await this.#backoff.wait(AbortSignal.any([this.signal, reconnectSignal()]));
    }
  }

  async #list() {
    const objects = new Map();
    let page = null;
    do {
      const query = { limit: LIST_CHUNK, continue: page?.metadata.continue };
      page = await request(withQuery(this.url, query), { signal: this.signal });
      for (const object of page.items ?? []) store(objects, object);
    } while (page.metadata.continue && objects.size < MAX_OBJECTS);
    this.#objects = objects;
    this.#truncated = Boolean(page.metadata.continue);
    this.#resourceVersion = page.metadata.resourceVersion;
    this.#publish();
  }

  async #watch() {
    const url = withQuery(this.url, {
      watch: true,
      allowWatchBookmarks: true,
      resourceVersion: this.#resourceVersion,
      timeoutSeconds: WATCH_TIMEOUT_SECONDS,
    });
    const watchdog = new Watchdog(WATCH_SILENCE_MS);
    let failure = null;
    const { opened } = await receive(url, {
      signal: AbortSignal.any([this.signal, watchdog.signal, reconnectSignal()]),
      onOpen: () => this.#publishSoon(),
      onMessage: (message) => {
        const { type, object } = JSON.parse(message);
        watchdog.feed();
        if (type === "ERROR") failure = new ApiError(object.code, object.message, object);
        else this.#apply(type, object);
      },
    });
    watchdog.stop();
    if (failure) throw failure;
    if (opened) {
      this.#refusedWatches = 0;
      return;
    }
    // This request throws the error that the handshake hid, and refreshes an expired session.
    await request(withQuery(this.url, { limit: 1 }), { signal: this.signal });
    if (++this.#refusedWatches >= MAX_REFUSED_WATCHES) {
      this.#resourceVersion = null;
      await sleep(POLL_MS, this.signal);
    }
  }

  #apply(type, object) {
    this.#backoff.reset();
    this.#resourceVersion = object.metadata.resourceVersion;
    if (type === "BOOKMARK") return;
    if (type === "DELETED") this.#objects.delete(keyOf(object));
    else if (this.#objects.size < MAX_OBJECTS || this.#objects.has(keyOf(object))) store(this.#objects, object);
    else this.#truncated = true;
    this.#publishSoon();
  }

  #publishSoon() {
    this.#batchTimer ??= setTimeout(() => this.#publish(), BATCH_MS);
  }

  #publish() {
    clearTimeout(this.#batchTimer);
    this.#batchTimer = null;
    const items = [...this.#objects.keys()].sort().map((key) => this.#objects.get(key));
    this.sink.data({ items, truncated: this.#truncated });
  }
}

function keyOf({ metadata }) {
  return `${metadata.namespace ?? ""} ${metadata.name}`;
}

function store(objects, object) {
  // Often half of an object's size, and never shown.
  delete object.metadata.managedFields;
  objects.set(keyOf(object), object);
}

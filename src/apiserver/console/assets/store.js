// Values that live outside the component tree, such as the session, and a hook that renders them.

import { useLayoutEffect, useState } from "./view.js";

/** A value that tells its subscribers when it is replaced. */
export class Store {
  #listeners = new Set();

  constructor(value) {
    this.value = value;
  }

  /** Replaces the value. */
  set(value) {
    this.value = value;
    for (const listener of this.#listeners) listener(value);
  }

  /** Calls `listener` with each new value, until the returned function is called. */
  subscribe(listener) {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }
}

/** Returns the value of a store, and renders the component again when it changes. */
export function useStore(store) {
  const [, setSeen] = useState(store.value);
  useLayoutEffect(() => {
    setSeen(store.value);
    return store.subscribe(setSeen);
  }, [store]);
  return store.value;
}

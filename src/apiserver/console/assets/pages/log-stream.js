// Follows the log of a container into a bounded buffer, and resumes after the last line when the connection is lost.

import { receive, request, withQuery } from "../api.js";
import { printable } from "../format.js";
import { reconnectSignal } from "../live.js";
import { Backoff } from "../retry.js";
import { useEffect, useState } from "../view.js";

/** The most lines that are kept. */
const MAX_LINES = 2000;
export const INITIAL_LINES = 500;
const MAX_LINE_LENGTH = 4000;
const BATCH_MS = 150;
/** A connection that lasted this long was not part of a series of failures. */
const STABLE_MS = 5000;

const TIMESTAMP = /^(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?Z /;
/** Terminal colours are common and harmless, so they are dropped. Other escape sequences are made visible. */
const COLOUR = /\x1b\[[\d;]*m/g;

/** The last lines of a log whose lines start with timestamps. */
class LogBuffer {
  #lines = [];
  #nextId = 0;
  #partial = "";
  #decoder = new TextDecoder();
  /** Lines up to this time are repeated by a resumed stream. */
  #skipUntil = "";

  /** Prepares for a new connection, and returns the time from which it must start, if any. */
  resume() {
    this.#partial = "";
    this.#decoder = new TextDecoder();
    this.#skipUntil = this.#lines.findLast((line) => line.time)?.time ?? "";
    return this.#skipUntil;
  }

  /** Appends bytes, which may end inside a line or a character. */
  write(bytes) {
    const pieces = (this.#partial + this.#decoder.decode(bytes, { stream: true })).split("\n");
    this.#partial = pieces.pop().slice(0, MAX_LINE_LENGTH + 1);
    for (const piece of pieces.slice(-MAX_LINES)) {
      const line = parseLine(piece, this.#nextId++);
      if (line.time && line.time <= this.#skipUntil) continue;
      this.#skipUntil = "";
      this.#lines.push(line);
    }
    this.#lines.splice(0, this.#lines.length - MAX_LINES);
  }

  /** Returns the lines, including one that is not finished. */
  snapshot() {
    return this.#partial ? [...this.#lines, parseLine(this.#partial, this.#nextId)] : [...this.#lines];
  }
}

/** Makes a line of a log printable. */
export function printableLine(text) {
  return printable(text.replace(COLOUR, "").replace(/\r$/, ""));
}

function parseLine(raw, id) {
  const [prefix = "", seconds, fraction = ""] = TIMESTAMP.exec(raw) ?? [];
  const text = raw.slice(prefix.length, MAX_LINE_LENGTH);
  // With a fixed width, times compare as strings.
  const time = seconds && `${seconds}.${fraction.padEnd(9, "0")}Z`;
  return { id, time, text: printableLine(text) + (raw.length > MAX_LINE_LENGTH ? " … (line cut)" : "") };
}

const CONNECTING = { lines: [], phase: "connecting", error: null };

/**
 * Follows the log at `url`. It starts again when `instance` changes, which stands for one run of the container.
 *
 * @returns {{lines: {id: number, time?: string, text: string}[], error: ?Error,
 *   phase: "connecting" | "live" | "reconnecting" | "ended" | "failed"}}
 */
export function useLog(url, instance) {
  const [state, setState] = useState(CONNECTING);
  useEffect(() => {
    const controller = new AbortController();
    const update = (change) => controller.signal.aborted || setState((old) => ({ ...old, ...change }));
    update(CONNECTING);
    follow(url, controller.signal, update).catch((error) => update({ phase: "failed", error }));
    return () => controller.abort();
  }, [url, instance]);
  return state;
}

async function follow(url, signal, update) {
  const buffer = new LogBuffer();
  let timer = null;
  const publish = () => {
    timer = null;
    update({ lines: buffer.snapshot() });
  };
  for (const backoff = new Backoff(); !signal.aborted; await backoff.wait(signal)) {
    const sinceTime = buffer.resume();
    const started = Date.now();
    const query = { follow: true, timestamps: true, sinceTime, tailLines: sinceTime ? MAX_LINES : INITIAL_LINES };
    const { opened, clean } = await receive(withQuery(url, query), {
      signal: AbortSignal.any([signal, reconnectSignal()]),
      onOpen: () => update({ phase: "live", error: null }),
      onMessage: (bytes) => {
        buffer.write(bytes);
        timer ??= setTimeout(publish, BATCH_MS);
      },
    });
    if (clean) return update({ phase: "ended", lines: buffer.snapshot() });
    update({ phase: "reconnecting" });
    if (opened && Date.now() - started > STABLE_MS) backoff.reset();
    if (opened) continue;
    try {
      // This request throws the error that the handshake hid, and refreshes an expired session.
      await request(withQuery(url, { tailLines: 1, limitBytes: 1 }), { signal, text: true });
    } catch (error) {
      if (!error.transient) throw error;
      update({ error });
    }
  }
}

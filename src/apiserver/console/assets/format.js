// Turns numbers, times and untrusted text into what the pages show. A missing value is shown as a dash.

/** Stands for a value that is missing. */
export const NONE = "–";

/** Control characters except tab and newline, and the characters that reorder or hide text. */
const UNPRINTABLE = /[\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff]/g;

/** Replaces characters that could disguise text with visible escapes. Use it on all free text from the cluster. */
export function printable(text) {
  return String(text ?? "").replace(UNPRINTABLE, (character) => {
    const code = character.charCodeAt(0);
    return code < 0x100 ? `\\x${code.toString(16).padStart(2, "0")}` : `\\u${code.toString(16).padStart(4, "0")}`;
  });
}

/** Makes a message of the API a printable sentence, with a full stop. Its first word may be a name, and is kept. */
export function sentence(text) {
  return printable(text).replace(/([^.!?])$/, "$1.");
}

/** Makes the first letter upper case. */
export function capitalize(text) {
  return text.replace(/^./, (first) => first.toUpperCase());
}

const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SMALL = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });

/** Formats a number: `12,345`, `4.2`, `0.031`. */
export function number(value) {
  return value == null ? NONE : (Math.abs(value) < 10 ? SMALL : WHOLE).format(value);
}

/** Formats a count with its noun: `1 pod`, `2 pods`. */
export function plural(count, noun, nouns = `${noun}s`) {
  return `${number(count)} ${count === 1 ? noun : nouns}`;
}

/** Formats a share: `42%`. */
export function percent(part, whole) {
  return part == null || !whole ? NONE : `${Math.round((100 * part) / whole)}%`;
}

/** Formats the share of requests that fail, without rounding a small one to zero: `0.031%`, `42%`. */
export function errorRate(errors, requests) {
  return errors == null || !requests ? NONE : `${number(Math.min(100, (100 * errors) / requests))}%`;
}

/** Formats bytes: `1.5 GiB`. */
export function bytes(value) {
  if (value == null) return NONE;
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${number(value / 1024 ** power)} ${units[power]}`;
}

/** Formats millicores as Kubernetes does: `250m`, `1.5`. */
export function cpu(millicores) {
  if (millicores == null) return NONE;
  return millicores > 0 && millicores < 1000 ? `${Math.ceil(millicores)}m` : number(millicores / 1000);
}

/** Formats a latency in milliseconds: `0.42 ms`, `1.2 s`. */
export function latency(ms) {
  if (ms == null) return NONE;
  return ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`;
}

/** Formats seconds in the largest unit that gives at least 2: `45 s`, `90 min`, `3 d`. */
export function duration(seconds) {
  if (seconds == null || Number.isNaN(seconds)) return NONE;
  if (seconds < 120) return `${Math.max(0, Math.floor(seconds))} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.floor(seconds / 3600)} h`;
  return `${number(Math.floor(seconds / 86_400))} d`;
}

/** Formats the time since `time`, which is Unix milliseconds or RFC 3339. */
export function age(time, now = Date.now()) {
  return time ? duration((now - new Date(time)) / 1000) : NONE;
}

/** Formats the local time of day: `14:03:59`. */
export function clock(time) {
  return new Date(time).toLocaleTimeString("en-GB");
}

/** Formats a local date and time: `2 Jan 2026, 14:03:59`. */
export function dateTime(time) {
  return new Date(time).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });
}

const DECIMAL_SUFFIXES = { n: 1e-9, u: 1e-6, m: 1e-3, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18 };

/** Parses a Kubernetes quantity into cores, bytes or a plain number. Returns `null` if it is missing or malformed. */
export function parseQuantity(quantity) {
  const [, digits, suffix] = /^([+-]?[\d.]+(?:[eE][+-]?\d+)?)([KMGTPE]i|[numkMGTPE])?$/.exec(quantity ?? "") ?? [];
  if (!digits) return null;
  const binary = suffix?.endsWith("i") && 1024 ** ("KMGTPE".indexOf(suffix[0]) + 1);
  return Number(digits) * (binary || DECIMAL_SUFFIXES[suffix] || 1);
}

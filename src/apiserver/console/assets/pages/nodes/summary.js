// Interprets the node summaries of `/hactl/v1/nodes`: health, load, order, zones and totals.

import { bytes, cpu, percent } from "../../format.js";

/**
 * @typedef {{allocatable: number, requested: number, used: ?number}} ResourceSummary In millicores or bytes.
 *
 * @typedef {object} NodeSummary
 * @property {string} name
 * @property {string} zone Empty if the node has none.
 * @property {"True" | "False" | "Unknown"} ready
 * @property {boolean} unschedulable
 * @property {boolean} master Whether a master runs on the same machine.
 * @property {number} pods
 * @property {number} podsNotReady
 * @property {number} podCapacity
 * @property {ResourceSummary} cpu
 * @property {ResourceSummary} memory
 */

/** What can be wrong with a node, worst first. `counted` follows a number. Problems of lower `rank` are shown first. */
export const PROBLEMS = [
  {
    id: "down",
    label: "Not ready",
    counted: "not ready",
    tone: "bad",
    rank: 0,
    applies: (node) => node.ready !== "True",
  },
  {
    id: "cordoned",
    label: "Cordoned",
    counted: "cordoned",
    tone: "neutral",
    rank: 1,
    applies: (node) => node.unschedulable,
  },
  // Every pod starts as not ready. With a rank of their own, nodes would jump around during each rollout.
  {
    id: "degraded",
    label: "Pods not ready",
    counted: "with pods not ready",
    tone: "warn",
    rank: 2,
    applies: (node) => node.podsNotReady > 0,
  },
];

const HEALTHY = { id: "healthy", label: "Ready", tone: "ok", rank: 2 };

/** Returns the worst problem of a node, or an entry of the same shape for a healthy node. */
export function healthOf(node) {
  return PROBLEMS.find((problem) => problem.applies(node)) ?? HEALTHY;
}

function shareOf(part, whole) {
  return part == null || !whole ? null : part / whole;
}

/** What the map can be coloured by. `share` returns how full a node is, where 1 is full, or `null` if unknown. */
export const MEASURES = {
  cpuRequested: { label: "CPU requests", share: (node) => shareOf(node.cpu.requested, node.cpu.allocatable) },
  cpuUsed: { label: "CPU usage", share: (node) => shareOf(node.cpu.used, node.cpu.allocatable) },
  memoryRequested: {
    label: "Memory requests",
    share: (node) => shareOf(node.memory.requested, node.memory.allocatable),
  },
  memoryUsed: { label: "Memory usage", share: (node) => shareOf(node.memory.used, node.memory.allocatable) },
  pods: { label: "Pods", share: (node) => shareOf(node.pods, node.podCapacity) },
  health: { label: "Health", share: null },
};

/** Says in words what a node's cell shows. */
export function describe(node, { label, share }) {
  return `${node.name}, ${healthOf(node).label}${share ? `, ${label} ${percent(share(node), 1)}` : ""}`;
}

/** Returns a predicate for the machines whose name or zone contains each word of `text`. */
export function matcher(text) {
  const words = text.toLowerCase().split(/\s+/).filter(Boolean);
  return ({ name, zone }) => words.every((word) => name.includes(word) || zone?.toLowerCase().includes(word));
}

/** Orders names as people count: `node-9` before `node-10`. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/** Returns the nodes ordered by the rank of their health, and then by name. */
export function problemsFirst(nodes) {
  // Keys with padded numbers sort thousands of nodes much faster than `compareNames`.
  const keyOf = (node) => healthOf(node).rank + node.name.replace(/\d+/g, (digits) => digits.padStart(8, "0"));
  return nodes
    .map((node) => ({ node, key: keyOf(node) }))
    .sort((a, b) => (a.key < b.key ? -1 : 1))
    .map(({ node }) => node);
}

/**
 * Groups nodes by zone, and keeps their order. Nodes without a zone come last.
 *
 * @returns {{zone: string, nodes: NodeSummary[]}[]}
 */
export function groupByZone(nodes) {
  const groups = new Map();
  for (const node of nodes) {
    const zone = node.zone ?? "";
    if (!groups.has(zone)) groups.set(zone, { zone, nodes: [] });
    groups.get(zone).nodes.push(node);
  }
  return [...groups.values()].sort((a, b) => !a.zone - !b.zone || compareNames(a.zone, b.zone));
}

/** The resources that the pages show. `unit` follows a total whose format has none. */
export const RESOURCES = [
  { resource: "cpu", label: "CPU", format: cpu, unit: " CPU" },
  { resource: "memory", label: "Memory", format: bytes, unit: "" },
];

/** Puts a `ResourceSummary` into words: `2.4 of 8 CPU, 840m used`. The first argument is one of `RESOURCES`. */
export function describeAmounts({ format, unit }, { allocatable, requested, used }) {
  return `${format(requested)} of ${format(allocatable)}${unit}${used === null ? "" : `, ${format(used)} used`}`;
}

/** Adds up the summaries of nodes. `used` is `null` if no node reports its usage. */
export function totalsOf(nodes) {
  const sum = (amount) => nodes.reduce((total, node) => total + amount(node), 0);
  const resource = (name) => ({
    allocatable: sum((node) => node[name].allocatable),
    requested: sum((node) => node[name].requested),
    used: nodes.some((node) => node[name].used != null) ? sum((node) => node[name].used ?? 0) : null,
  });
  return {
    ready: nodes.filter((node) => node.ready === "True").length,
    zones: new Set(nodes.map((node) => node.zone).filter(Boolean)).size,
    pods: sum((node) => node.pods),
    podsNotReady: sum((node) => node.podsNotReady),
    podCapacity: sum((node) => node.podCapacity),
    cpu: resource("cpu"),
    memory: resource("memory"),
  };
}

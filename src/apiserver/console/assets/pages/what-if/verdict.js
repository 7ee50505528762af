// Puts a `WhatIfReport` into plain words.

import { duration, number, plural } from "../../format.js";

/** The outcomes of pods, worst first. `summary` follows a number of pods. A `harmless` one needs no operator. */
const OUTCOMES = {
  NoQuorum: {
    tone: "bad",
    title: "Not replaced without quorum",
    summary: "would not be replaced until quorum returns",
  },
  Lost: { tone: "bad", title: "Lost", summary: "would be lost" },
  DoesNotFit: { tone: "bad", title: "Does not fit elsewhere", summary: "would not fit on another node" },
  CannotPull: { tone: "bad", title: "Cannot pull its image", summary: "would not get an image" },
  PinnedByVolume: { tone: "bad", title: "Pinned by a volume", summary: "would be pinned by a volume" },
  WaitsForNode: {
    tone: "warn",
    title: "Waits for its node",
    summary: "would wait until the node returns or is known to be off",
  },
  Preempted: { tone: "warn", title: "Preempted", summary: "would be preempted to make room" },
  Moves: { tone: "ok", title: "Moves to another node", summary: "would move", harmless: true },
  NodeBound: {
    tone: "neutral",
    title: "Belongs to its node",
    summary: "would stop with the node, as intended",
    harmless: true,
  },
};

/**
 * Returns the outcomes that occur in a report, worst first. Those that only a newer master knows come before all.
 *
 * @returns {{id: string, count: number, tone: string, title: string, summary: string, harmless?: boolean}[]}
 */
export function outcomesOf({ counts }) {
  const order = Object.keys(OUTCOMES);
  return Object.entries(counts)
    .filter(([, count]) => count > 0)
    .sort(([a], [b]) => order.indexOf(a) - order.indexOf(b))
    .map(([id, count]) => ({ id, count, tone: "warn", title: id, summary: `would be ${id}`, ...OUTCOMES[id] }));
}

/** Returns the number of sites that go down or are interrupted, listed or not. */
export function affectedSites({ sites, omittedSites }) {
  return sites.length + omittedSites;
}

/** Returns the number of claims that lose data, listed or not. */
export function lostClaims({ claims = [], omittedClaims = 0 }) {
  return claims.length + omittedClaims;
}

/**
 * Returns the answer to "would the cluster survive?". Its tone is `ok` only if nobody would have to act and no Service
 * would be interrupted.
 *
 * @returns {{tone: string, headline: string, details: string[]}}
 */
export function verdictOf(report) {
  const outcomes = outcomesOf(report);
  const down = report.services.filter((service) => !service.recovers).length;
  const interrupted = report.services.length - down;
  const harmful = outcomes.filter((outcome) => !outcome.harmless);
  const lost = lostClaims(report);
  const sites = affectedSites(report);
  const details = [
    sites > 0 && `${plural(sites, "site")} would go down or be interrupted.`,
    lost > 0 && `The data of ${plural(lost, "claim")} would be lost if the disks never return.`,
    down > 0 && `${plural(down, "Service")} would stay without endpoints.`,
    interrupted > 0 && `${plural(interrupted, "Service")} would have no endpoints until pods have moved.`,
    ...outcomes.filter(({ id }) => id !== "NodeBound").map((outcome) => describeOutcome(outcome, report)),
  ].filter(Boolean);
  if (details.length === 0) details.push("No pod would have to move.");

  const verdict = (tone, headline) => ({ tone, headline, details });
  if (!report.quorum.holds) return verdict("bad", "The control plane would stop");
  if (down > 0 || harmful.some(({ tone }) => tone === "bad")) {
    return verdict("bad", "The cluster would survive, but some workloads would not recover");
  }
  if (lost > 0) return verdict("bad", "The cluster would survive, but data would be lost");
  if (harmful.length > 0) return verdict("warn", "The cluster would survive, but some pods would be disrupted");
  if (interrupted > 0) return verdict("warn", "The cluster would recover by itself, after an interruption");
  return verdict("ok", "The cluster would recover by itself");
}

function describeOutcome({ id, count, summary }, { pods }) {
  const delays = pods.filter((pod) => pod.outcome === id).map((pod) => pod.afterSeconds ?? Infinity);
  const longest = delays.reduce((a, b) => Math.max(a, b), 0);
  // The report may omit pods, and one of those may be the slowest.
  const known = id === "Moves" && delays.length === count && longest < Infinity;
  return `${plural(count, "pod")} ${summary}${known ? ` within about ${duration(longest)}` : ""}.`;
}

/** Returns sentences about the masters, from the `quorum` of a report. */
export function describeQuorum({ holds, voters, required, remaining, lostMasters, leaderLost, failuresTolerated }) {
  return [
    lostMasters.length > 0
      ? `The failure includes ${lostMasters.join(", ")}.`
      : "No master would fail, as far as is known.",
    `Quorum needs ${number(required)} of ${plural(voters, "voter")}, and ${number(remaining)} would remain.`,
    !holds && "Nothing could be changed or rescheduled until enough masters return.",
    holds && leaderLost && "The others would elect a new leader.",
    holds && failuresTolerated > 0 && `After that, ${plural(failuresTolerated, "more master")} could fail.`,
    holds && failuresTolerated === 0 && "The failure of one more master would stop the control plane.",
  ].filter(Boolean);
}

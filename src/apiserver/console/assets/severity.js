// Maps the severities that the masters assign to tones.

const TONES = { Outage: "bad", Degraded: "warn", Warning: "warn", Notice: "info" };

/** Returns the `tone` and the `text` of a badge for a problem, which is absent for an object that works. */
export function problemStatus(problem) {
  if (!problem) return { tone: "ok", text: "OK" };
  return { tone: TONES[problem.severity] ?? "warn", text: problem.code };
}

/** Returns whether there is a problem that is more than a notice. */
export function needsAttention(problem) {
  return Boolean(problem) && problem.severity !== "Notice";
}

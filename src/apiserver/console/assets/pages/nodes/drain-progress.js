// Shows the drains that this tab has started.

import { Badge, Card, Meter, Notice, Table } from "../../components.js";
import { number, plural, sentence } from "../../format.js";
import { href } from "../../router.js";
import { useStore } from "../../store.js";
import { html } from "../../view.js";
import { dismissDrain, drains } from "./drain.js";
import { PodLink } from "./pod-link.js";

const PAGE_SIZE = 8;

const DRAIN_STATES = {
  Running: { tone: "info", label: "Draining", text: "Keep this tab open until the drain has ended." },
  Done: { tone: "ok", label: "Drained", text: "The node stays cordoned until you uncordon it." },
  Cancelled: { tone: "neutral", label: "Stopped", text: "Evicted pods do not return, and the node stays cordoned." },
  Failed: { tone: "bad", label: "Failed", text: "The node stays cordoned." },
};

/** The tones of the evictions that are listed, in the order of the list. */
const EVICTION_TONES = { Failed: "bad", Blocked: "warn", Retrying: "warn", Terminating: "info", Waiting: "neutral" };

const COLUMNS = [
  {
    title: "Pod",
    class: "wrap",
    cell: ({ pod, message }) => html`
      <${PodLink} namespace=${pod.namespace} name=${pod.name} />
      <div class="muted">${sentence(message)}</div>
    `,
  },
  {
    title: "Eviction",
    class: "numeric",
    cell: ({ state }) => html`<${Badge} tone=${EVICTION_TONES[state]}>${state}<//>`,
  },
];

function progressOf(drain) {
  return `${number(drain.inState("Gone").length)} of ${plural(drain.evictions.length, "pod")} gone`;
}

/** The progress or the result of the drain of the node `name`, if there is one. */
export function DrainProgress({ name }) {
  const drain = useStore(drains).get(name);
  if (!drain) return null;
  const { tone, label, text } = DRAIN_STATES[drain.state];
  const running = drain.state === "Running";
  const remaining = Object.keys(EVICTION_TONES).flatMap((state) => drain.inState(state));
  const total = drain.evictions.length;
  const button = html`
    <button type="button" onClick=${() => (running ? drain.cancel() : dismissDrain(name))}>
      ${running ? "Stop evicting" : "Dismiss"}
    </button>
  `;
  return html`
    <${Card} title="Drain" actions=${button} flush data-testid="drain" data-state=${drain.state}>
      <div class="drain-summary">
        <p role="status"><${Badge} tone=${tone}>${label}<//> ${sentence(drain.message)} ${text}</p>
        ${
          total > 0 &&
          html`<${Meter}
            value=${total - remaining.length}
            max=${total}
            label="Pods gone"
            tone=${tone}
            text=${progressOf(drain)}
          />`
        }
      </div>
      ${
        remaining.length > 0 &&
        html`<${Table}
          label="remaining pods"
          columns=${COLUMNS}
          rows=${remaining}
          rowKey=${({ pod }) => pod.uid}
          pageSize=${PAGE_SIZE}
        />`
      }
    <//>
  `;
}

/** A notice for each drain that is running or has failed. */
export function RunningDrains() {
  const shown = [...useStore(drains).values()].filter(({ state }) => state === "Running" || state === "Failed");
  return shown.map(
    (drain) => html`
      <${Notice} key=${drain.name} tone=${DRAIN_STATES[drain.state].tone}>
        <p>
          The drain of <a href=${href("nodes", drain.name)}>${drain.name}</a>
          ${drain.state === "Running" ? " is running" : " failed"}: ${progressOf(drain)}.
        </p>
      <//>
    `,
  );
}

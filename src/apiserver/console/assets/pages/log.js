// The live log of a pod's container. It follows the end until the user scrolls up.

import { useAccess } from "../access.js";
import { path, withQuery } from "../api.js";
import { Badge, Card } from "../components.js";
import { clock, sentence } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../view.js";
import { INITIAL_LINES, useLog } from "./log-stream.js";

const DEFAULT_CONTAINER = "kubectl.kubernetes.io/default-container";
/** A view that is this close to the end follows it. */
const END_TOLERANCE_PX = 24;

const PHASES = {
  connecting: ["neutral", "Connecting"],
  live: ["ok", "Following"],
  reconnecting: ["warn", "Reconnecting"],
  ended: ["neutral", "Ended"],
  failed: ["warn", "Not available"],
};

/** `containers` has the `name`, `type` and `status` of each. Renders nothing if the user may not read the log. */
export function LogCard({ pod, containers }) {
  const { namespace, name, annotations } = pod.metadata;
  const allowed = useAccess({ verb: "get", resource: "pods", subresource: "log", namespace, name });
  const [chosen, setChosen] = useState(annotations?.[DEFAULT_CONTAINER]);
  const [options, setOptions] = useState({ previous: false, timestamps: false, wrap: true });
  if (!allowed) return null;

  const failing = containers.find(({ status }) => status?.restartCount > 0 && !status.ready);
  const container = containers.find((one) => one.name === chosen) ?? failing ?? containers.find((one) => !one.type);
  const { containerID, restartCount = 0, state } = container.status ?? {};
  const previous = options.previous && restartCount > 0;
  const url = withQuery(path`/api/v1/namespaces/${namespace}/pods/${name}/log`, {
    container: container.name,
    previous,
  });
  const toggle = (option, label) => html`
    <label class="inline-field">
      <input
        type="checkbox"
        checked=${options[option]}
        onChange=${(event) => setOptions({ ...options, [option]: event.target.checked })}
      />
      ${label}
    </label>
  `;
  const controls = html`
    <div class="log-controls">
      ${
        containers.length > 1 &&
        html`<select
          aria-label="Container"
          value=${container.name}
          onChange=${(event) => setChosen(event.target.value)}
        >
          ${containers.map((one) => html`<option key=${one.name} value=${one.name}>${one.name}</option>`)}
        </select>`
      }
      ${restartCount > 0 && toggle("previous", "Previous run")} ${toggle("timestamps", "Times")}
      ${toggle("wrap", "Wrap")}
    </div>
  `;
  const instance = `${containerID} ${restartCount} ${Boolean(state?.waiting)}`;
  return html`<${Card} title="Log" flush actions=${controls}
    ><${Log} url=${url} instance=${instance} options=${options}
  /><//>`;
}

function Log({ url, instance, options }) {
  const { lines, phase, error } = useLog(url, instance);
  const view = useRef();
  const lastScrollTop = useRef(0);
  // While the user reads further up, the lines stand still; the buffer would otherwise drop them.
  const [frozen, setFrozen] = useState(null);
  useLayoutEffect(() => setFrozen(null), [url]);
  useLayoutEffect(() => {
    if (frozen) return;
    view.current.scrollTop = view.current.scrollHeight;
    lastScrollTop.current = view.current.scrollTop;
  }, [lines, frozen, options]);

  const onScroll = ({ target }) => {
    const atEnd = target.scrollHeight - target.scrollTop - target.clientHeight < END_TOLERANCE_PX;
    // New lines and a narrower window move the end away too, but only the user scrolls up.
    if (atEnd) setFrozen(null);
    else if (target.scrollTop < lastScrollTop.current) setFrozen(frozen ?? lines);
    lastScrollTop.current = target.scrollTop;
  };
  const toEnd = () => {
    setFrozen(null);
    view.current.focus();
  };
  const shown = frozen ?? lines;
  const [tone, text] = frozen && phase === "live" ? ["neutral", "Paused"] : PHASES[phase];
  const limit = shown.length >= INITIAL_LINES && "Only the most recent lines are shown.";
  const note = error ? sentence(error.message) : limit;
  const renderLine = (line) =>
    html`<div key=${line.id}>
      ${options.timestamps && line.time && html`<time>${clock(line.time)} </time>`}${line.text}
    </div>`;
  return html`
    <div
      class=${options.wrap ? "log wrap" : "log"}
      data-testid="log"
      role="log"
      aria-live="off"
      aria-label="Log"
      tabindex="0"
      ref=${view}
      onScroll=${onScroll}
    >
      ${shown.map(renderLine)}
      ${shown.length === 0 && (phase === "live" || phase === "ended") && html`<p class="muted">The log is empty.</p>`}
    </div>
    <div class="log-footer">
      <span role="status"><${Badge} tone=${tone}>${text}<//> <span class="muted">${note}</span></span>
      ${frozen && html`<button type="button" onClick=${toEnd}>Go to end</button>`}
    </div>
  `;
}

// The choice of what fails: a zone, a master or a node. Long lists are cut, and the search finds the rest.

import { useClusterStatus } from "../../cluster-status.js";
import { Card, Empty, placeholder } from "../../components.js";
import { number, plural } from "../../format.js";
import { useFetch } from "../../live.js";
import { href, navigate } from "../../router.js";
import { html, useMemo, useState } from "../../view.js";
import { compareNames, groupByZone, matcher, totalsOf } from "../nodes/summary.js";

const MAX_SHOWN = 24;

/** @typedef {{type: "node" | "zone", name: string, zone?: string, detail: string}} Target */

/** Lists links to the predictions. */
export function TargetPicker() {
  const result = useFetch("/hactl/v1/nodes");
  const members = useClusterStatus().data?.members ?? [];
  const [text, setText] = useState("");
  const { zones, nodes } = useMemo(() => targetsOf(result.data?.nodes ?? []), [result.data]);
  if (!result.data) return html`<${Card}>${placeholder(result)}<//>`;

  const masters = members.map(({ name, leader, voter }) => ({
    type: "node",
    name,
    detail: leader ? "Leader" : voter ? "Voter" : "Learner",
  }));
  const groups = [
    { title: "Zones", targets: zones },
    { title: "Masters", targets: masters },
    { title: "Nodes", targets: nodes, order: "with the most pods" },
  ]
    .map((group) => ({ ...group, targets: group.targets.filter(matcher(text)) }))
    .filter((group) => group.targets.length > 0);
  const found = groups.flatMap((group) => group.targets);
  const openMatch = (event) => {
    const target = found.length === 1 ? found[0] : found.find(({ name }) => name === text.trim());
    if (event.key === "Enter" && target) navigate("what-if", target.type, target.name);
  };
  return html`
    <${Card}>
      <div class="stack">
        <input
          class="target-search"
          type="search"
          aria-label="Find a machine or a zone"
          placeholder="Find a machine or a zone"
          value=${text}
          onInput=${(event) => setText(event.target.value)}
          onKeyDown=${openMatch}
        />
        <div class="visually-hidden" role="status">${text && `${number(found.length)} found`}</div>
        ${groups.map((group) => html`<${TargetGroup} key=${group.title} ...${group} />`)}
        ${found.length === 0 && html`<${Empty}>No machine or zone was found.<//>`}
      </div>
    <//>
  `;
}

/** @returns {{zones: Target[], nodes: Target[]}} */
function targetsOf(summaries) {
  const zoneTarget = ({ zone, nodes }) => ({
    type: "zone",
    name: zone,
    detail: `${plural(nodes.length, "node")}, ${plural(totalsOf(nodes).pods, "pod")}`,
  });
  const nodeTarget = ({ name, zone, pods, ready, master }) => ({
    type: "node",
    name,
    zone,
    detail: [plural(pods, "pod"), zone, master && "also a master", ready !== "True" && "not ready"]
      .filter(Boolean)
      .join(", "),
  });
  return {
    zones: groupByZone(summaries.filter((node) => node.zone)).map(zoneTarget),
    nodes: summaries.toSorted((a, b) => b.pods - a.pods || compareNames(a.name, b.name)).map(nodeTarget),
  };
}

function TargetGroup({ title, targets, order = "that come first" }) {
  const link = ({ type, name, detail }) => html`
    <li key=${name}>
      <a href=${href("what-if", type, name)}><b>${name}</b> <span class="muted">${detail}</span></a>
    </li>
  `;
  return html`
    <div class="targets">
      <h2>${title}</h2>
      <ul>
        ${targets.slice(0, MAX_SHOWN).map(link)}
      </ul>
      ${
        targets.length > MAX_SHOWN &&
        html`<p class="muted">
          These are the ${MAX_SHOWN} of ${number(targets.length)} ${order}. Search for any other.
        </p>`
      }
    </div>
  `;
}

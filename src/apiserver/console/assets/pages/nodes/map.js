// The map of nodes, grouped by zone: a card for each of a few nodes, or a small cell for each of many.
//
// The map is a list box, so it is one tab stop, and the focus stays when a node moves or disappears. Moving the
// pointer or the selection does not render the nodes again.

import { number, plural } from "../../format.js";
import { href, navigate } from "../../router.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../../view.js";
import { GaugeBar, NodeCard } from "./card.js";
import { optionAfterKey } from "./map-keys.js";
import { PROBLEMS, describe, groupByZone, healthOf } from "./summary.js";

/** The most nodes that are shown as cards. */
export const MAX_CARDS = 48;

/** The share at which each shade of a cell begins. */
const LEVELS = [0, 0.25, 0.5, 0.75, 0.9];
const ID_PREFIX = "map-node-";

/**
 * @param {object} props
 * @param {import("./summary.js").NodeSummary[]} props.nodes At least one, in the order to show.
 * @param {boolean} props.dense Shows cells instead of cards.
 * @param {object} props.measure The entry of `MEASURES` that colours the cells.
 */
export function NodeMap({ nodes, dense, measure }) {
  const listbox = useRef();
  const [selectedName, select] = useState(null);
  const [hoveredName, hover] = useState(null);
  const groups = useMemo(() => groupByZone(nodes).sort((a, b) => hasFailedNode(b) - hasFailedNode(a)), [nodes]);
  const zones = useMemo(
    () => groups.map((group) => html`<${Zone} key=${group.zone} ...${group} dense=${dense} measure=${measure} />`),
    [groups, dense, measure],
  );
  const named = (name) => name && nodes.find((node) => node.name === name);
  const selected = named(selectedName) || groups[0].nodes[0];
  const selectedId = ID_PREFIX + selected.name;

  useLayoutEffect(() => {
    const option = document.getElementById(selectedId);
    option.setAttribute("aria-selected", "true");
    return () => option.removeAttribute("aria-selected");
  }, [selectedId, zones]);

  const moveTo = (option) => {
    select(nameOf(option));
    hover(null);
    option.scrollIntoView({ block: "nearest" });
  };
  const onKeyDown = (event) => {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    const next = optionAfterKey(event.key, listbox.current, document.getElementById(selectedId));
    if (next) moveTo(next);
    else if (event.key === "Enter") navigate("nodes", selected.name);
    else return;
    event.preventDefault();
  };
  const onFocus = () => listbox.current.matches(":focus-visible") && moveTo(document.getElementById(selectedId));
  // Not `pointerover`, which also fires when the keys scroll the map under a resting pointer.
  const onPointerMove = ({ target }) => target.matches(".node-cell") && hover(nameOf(target));
  const inspected = named(hoveredName) || named(selectedName);
  return html`
    <div
      ref=${listbox}
      class="node-map ${dense ? cellSize(nodes.length) : "cards"}"
      data-testid="node-map"
      role="listbox"
      tabindex="0"
      aria-label="Nodes by zone"
      aria-activedescendant=${selectedId}
      onKeyDown=${onKeyDown}
      onFocus=${onFocus}
      onPointerMove=${onPointerMove}
    >
      ${zones}
    </div>
    ${
      dense &&
      html`<div class="node-inspector" aria-hidden="true">
        ${
          inspected
            ? html`<${NodeCard} node=${inspected} compact />`
            : html`<p class="muted">Point at a node, or use the arrow keys. A click or Enter opens it.</p>`
        }
      </div>`
    }
  `;
}

function hasFailedNode({ nodes }) {
  return nodes.some((node) => node.ready !== "True");
}

function nameOf(option) {
  return option.id.slice(ID_PREFIX.length);
}

function cellSize(count) {
  return count <= 400 ? "large-cells" : count <= 1600 ? "medium-cells" : "small-cells";
}

function Zone({ zone, nodes, dense, measure }) {
  const title = zone || "No zone";
  const down = nodes.filter((node) => node.ready !== "True").length;
  const counts = plural(nodes.length, "node") + (down > 0 ? `, ${number(down)} not ready` : "");
  const option = (node) => html`
    <a
      key=${node.name}
      id=${ID_PREFIX + node.name}
      class=${dense ? `node-cell ${cellClass(node, measure)}` : `node-card ${healthOf(node).id}`}
      href=${href("nodes", node.name)}
      role="option"
      tabindex="-1"
      aria-label=${dense ? describe(node, measure) : null}
    >
      ${!dense && html`<${NodeCard} node=${node} />`}
    </a>
  `;
  return html`
    <div
      class=${zone ? "node-zone" : "node-zone unnamed"}
      role="group"
      aria-label="${title}, ${counts}"
      style=${{ "--nodes": nodes.length }}
    >
      <div class="zone-heading" aria-hidden="true"><b>${title}</b> <span class="muted">${counts}</span></div>
      <div class="zone-nodes">${nodes.map(option)}</div>
    </div>
  `;
}

function cellClass(node, { share }) {
  const health = healthOf(node).id;
  if (!share) return `${health} by-health`;
  const value = share(node);
  return `${health} level-${value === null ? "unknown" : LEVELS.findLastIndex((start) => value >= start)}`;
}

/** Explains the shapes and shades of the map. */
export function Legend({ dense, measure }) {
  const entry = (symbol, text) => html`<li>${symbol}${text}</li>`;
  const cell = (classes, text) => entry(html`<span class="node-cell ${classes}" />`, text);
  const level = (start, index) => {
    const end = LEVELS[index + 1];
    return cell(`level-${index}`, end ? `${start * 100}–${end * 100}%` : `${start * 100}% or more`);
  };
  let entries;
  if (!dense) {
    entries = [
      entry(html`<${GaugeBar} allocatable=${3} requested=${2} />`, "Requested"),
      entry(html`<${GaugeBar} allocatable=${3} used=${2} />`, "Used"),
      entry(html`<span class="pod-square" />`, "Pod"),
      entry(html`<span class="pod-square not-ready" />`, "Pod not ready"),
    ];
  } else if (measure.share) {
    const problems = PROBLEMS.map(({ id, label }) => cell(`${id} level-0`, label));
    entries = [...LEVELS.map(level), cell("level-unknown", "No data"), ...problems];
  } else {
    entries = [cell("healthy by-health", "Ready"), ...PROBLEMS.map(({ id, label }) => cell(`${id} by-health`, label))];
  }
  return html`<ul class="node-legend" aria-label="Legend">
    ${entries}
  </ul>`;
}

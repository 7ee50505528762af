// A live table of Events, newest first.

import { useAccess } from "../access.js";
import { path } from "../api.js";
import { Age, Badge, Card, Table, placeholder } from "../components.js";
import { number, printable } from "../format.js";
import { useList } from "../live.js";
import { workloadHref } from "../router.js";
import { html, useMemo } from "../view.js";
import { resourceOfKind } from "./workload-kinds.js";

const PAGE_SIZE = 10;

/**
 * The Events of a namespace, or of all if it is empty. With a `fieldSelector`, they are taken to be about one object,
 * which is not named. Renders nothing if the user may not list them.
 */
export function EventsCard({ namespace, fieldSelector }) {
  const allowed = useAccess({ verb: "list", resource: "events", namespace });
  const collection = namespace ? path`/api/v1/namespaces/${namespace}/events` : "/api/v1/events";
  const events = useList(allowed ? collection : null, { fieldSelector });
  const rows = useMemo(() => {
    const timed = events.items.map((event) => ({ ...event, lastSeen: Date.parse(lastSeen(event)) }));
    // Times have whole seconds; within one, the later write is the later event.
    return timed.sort((a, b) => b.lastSeen - a.lastSeen || b.metadata.resourceVersion - a.metadata.resourceVersion);
  }, [events.items]);
  if (!allowed) return null;

  const columns = [
    { title: "Reason", cell: reason },
    !fieldSelector && { title: "Object", class: "optional wrap", cell: involvedObject },
    { title: "Message", class: "wrap", cell: (event) => printable(event.message) },
    { title: "Count", class: "numeric optional", cell: (event) => number(event.series?.count ?? event.count ?? 1) },
    { title: "Age", class: "numeric", cell: (event) => html`<${Age} time=${event.lastSeen} />` },
  ];
  return html`
    <${Card} title="Events" class="events" flush>
      ${
        placeholder(events) ??
        html`<${Table}
          label="events"
          columns=${columns.filter(Boolean)}
          rows=${rows}
          filterText=${(event) => [event.type, event.reason, event.involvedObject.name, event.message].join(" ")}
          pageSize=${PAGE_SIZE}
          empty="There are no recent events."
        />`
      }
    <//>
  `;
}

function lastSeen(event) {
  return event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp;
}

function reason(event) {
  if (event.type !== "Warning") return printable(event.reason);
  return html`<${Badge} tone="warn"><span class="visually-hidden">Warning: </span>${printable(event.reason)}<//>`;
}

function involvedObject({ involvedObject: { kind, namespace, name } }) {
  const resource = resourceOfKind(kind);
  const text = printable(`${kind ?? ""}/${name ?? ""}`);
  return resource && namespace && name ? html`<a href=${workloadHref(namespace, resource, name)}>${text}</a>` : text;
}

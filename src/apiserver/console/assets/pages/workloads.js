// The Workloads section: chooses the namespace, lists what is in it, and leads to the page of one object.

import { useAccess } from "../access.js";
import { Card, Empty, Forbidden, PageHeader, placeholder } from "../components.js";
import { printable } from "../format.js";
import { useList } from "../live.js";
import { navigate, redirect } from "../router.js";
import { session } from "../session.js";
import { html, useEffect, useMemo, useState } from "../view.js";
import { DiagnosisAge, useDiagnosis } from "./diagnosis.js";
import { EventsCard } from "./events.js";
import { PodPage } from "./pod.js";
import { RelatedCard, RelatedPage } from "./related.js";
import { ServiceTrafficCard } from "./traffic.js";
import { WorkloadPage } from "./workload.js";
import { RELATED_KINDS, WORKLOAD_KINDS } from "./workload-kinds.js";
import { PodsCard, WorkloadTable, useAllowedList } from "./workload-tables.js";

const LAST_NAMESPACE = "hactl.namespace";
const NAMESPACE_PATTERN = "[a-z0-9]([a-z0-9\\-]{0,61}[a-z0-9])?";
const NAMESPACE = new RegExp(`^${NAMESPACE_PATTERN}$`);

/** The pages at `#/workloads[/NAMESPACE[/RESOURCE/NAME]]`. */
export function WorkloadsPage({ namespace, resource, name }) {
  const valid = NAMESPACE.test(namespace ?? "");
  useEffect(() => {
    if (!namespace) redirect("workloads", defaultNamespace());
    else if (valid) sessionStorage.setItem(LAST_NAMESPACE, namespace);
  }, [namespace]);

  if (!namespace) return null;
  const key = `${namespace}/${resource}/${name}`;
  if (valid && !resource) {
    return html`
      <${PageHeader} title="Workloads"><${NamespacePicker} namespace=${namespace} /><//>
      <${NamespaceContents} key=${key} namespace=${namespace} />
    `;
  }
  if (valid && name && resource === "pods") return html`<${PodPage} key=${key} namespace=${namespace} name=${name} />`;
  if (valid && name && WORKLOAD_KINDS.has(resource)) {
    return html`<${WorkloadPage} key=${key} namespace=${namespace} resource=${resource} name=${name} />`;
  }
  if (valid && name && RELATED_KINDS.has(resource)) {
    return html`<${RelatedPage} key=${key} namespace=${namespace} resource=${resource} name=${name} />`;
  }
  return html`<${PageHeader} title="Page not found" /><${Empty}><a href="#/workloads">Go to Workloads</a><//>`;
}

function defaultNamespace() {
  const { config, user } = session.value;
  const ofServiceAccount = /^system:serviceaccount:([^:]+):/.exec(user.username)?.[1];
  return sessionStorage.getItem(LAST_NAMESPACE) || config.namespace || ofServiceAccount || "default";
}

/** A menu for a user who may list namespaces, and a text field for others. */
function NamespacePicker({ namespace }) {
  const mayList = useAccess({ verb: "list", resource: "namespaces" });
  const { items } = useList(mayList ? "/api/v1/namespaces" : null);
  if (mayList === undefined) return null;
  if (mayList) {
    const names = [...new Set([namespace, ...items.map(({ metadata }) => metadata.name)])].sort();
    return html`
      <div class="inline-field">
        <label for="namespace" class="muted">Namespace</label>
        <select
          id="namespace"
          data-testid="namespace"
          value=${namespace}
          onChange=${(event) => navigate("workloads", event.target.value)}
        >
          ${names.map((name) => html`<option key=${name} value=${name}>${name}</option>`)}
        </select>
      </div>
    `;
  }
  return html`<${NamespaceField} namespace=${namespace} />`;
}

function NamespaceField({ namespace }) {
  const [text, setText] = useState(namespace);
  useEffect(() => setText(namespace), [namespace]);
  const submit = (event) => {
    event.preventDefault();
    navigate("workloads", text);
  };
  return html`
    <form class="inline-field" onSubmit=${submit}>
      <label for="namespace" class="muted">Namespace</label>
      <input
        id="namespace"
        data-testid="namespace"
        required
        size="16"
        autocapitalize="none"
        pattern=${NAMESPACE_PATTERN}
        value=${text}
        onInput=${(event) => setText(event.target.value)}
      />
      <button type="submit">Open</button>
    </form>
  `;
}

function NamespaceContents({ namespace }) {
  // The kinds are constant, so the hooks are called in the same order each time.
  const lists = [...WORKLOAD_KINDS].map(([resource, { group }]) => ({
    resource,
    ...useAllowedList(group, namespace, resource),
  }));
  const mayListPods = useAccess({ verb: "list", resource: "pods", namespace });
  const diagnosis = useDiagnosis({ namespace });
  const rows = useMemo(() => {
    const causes = new Map(diagnosis.data?.items.map(({ resource, name, cause }) => [`${resource}/${name}`, cause]));
    return lists.flatMap(({ resource, items }) =>
      items.map((object) => ({ resource, object, cause: causes.get(`${resource}/${object.metadata.name}`) })),
    );
  }, [diagnosis.data, ...lists.map(({ items }) => items)]);
  const allowed = lists.filter((list) => list.allowed !== false);
  if (allowed.length === 0 && mayListPods === false) {
    return html`
      <${Card}>
        <${Forbidden}>You may not list workloads in ${printable(namespace)}. Choose another namespace above.<//>
      <//>
    `;
  }
  return html`
    <${DiagnosisAge} data=${diagnosis.data} />
    ${
      allowed.length > 0 &&
      html`<${Card} title="Workload controllers" flush>
        ${
          placeholder(...allowed) ??
          html`<${WorkloadTable}
            rows=${rows}
            truncated=${lists.some((list) => list.truncated)}
            empty="This namespace has no Deployments, StatefulSets, DaemonSets, Jobs or CronJobs."
          />`
        }
      <//>`
    }
    <${RelatedCard} diagnosis=${diagnosis} />
    <${PodsCard} namespace=${namespace} />
    <${ServiceTrafficCard} namespace=${namespace} />
    <${EventsCard} namespace=${namespace} />
  `;
}

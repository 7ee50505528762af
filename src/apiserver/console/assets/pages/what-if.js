// The What-if page: the choice of a machine or a zone, and the prediction of what its failure would do.

import { withQuery } from "../api.js";
import { Card, Empty, PageHeader, placeholder } from "../components.js";
import { useFetch } from "../live.js";
import { href } from "../router.js";
import { html, useState } from "../view.js";
import { TargetPicker } from "./what-if/picker.js";
import { Report } from "./what-if/report.js";

const EXPLANATION = "The scheduler runs on a copy of the cluster's state. Nothing is changed.";

/** Predicts the failure of the `node` or `zone` (`type`) called `name`. Without these, it offers the choice. */
export function WhatIfPage({ type, name }) {
  const [run, setRun] = useState(0);
  if (!name || (type !== "node" && type !== "zone")) {
    return html`
      <${PageHeader} title="What if a machine or a zone fails?" subtitle=${EXPLANATION} />
      <${TargetPicker} />
    `;
  }
  const url = withQuery("/hactl/v1/what-if", { [type]: name });
  return html`
    <${PageHeader}
      title="What if ${type === "zone" ? "zone " : ""}${name} fails?"
      subtitle=${EXPLANATION}
      crumbs=${[{ label: "What if", href: href("what-if") }]}
    >
      <a class="button" href=${href("what-if")}>Choose another</a>
      <button type="button" onClick=${() => setRun(run + 1)}>Run again</button>
    <//>
    <${Simulation} key="${url} ${run}" url=${url} />
  `;
}

function Simulation({ url }) {
  const result = useFetch(url);
  if (result.loading) return html`<${Card} role="status"><${Empty}>Simulating the failure…<//><//>`;
  return result.error ? html`<${Card}>${placeholder(result)}<//>` : html`<${Report} report=${result.data} />`;
}

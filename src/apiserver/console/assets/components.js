// The building blocks of all pages. A tone is `ok`, `warn`, `bad`, `info` or `neutral`; each has its own shape as well
// as its own colour.

import { NONE, age, dateTime, printable, sentence } from "./format.js";
import { Store, useStore } from "./store.js";
import { html } from "./view.js";

export { ActionButton, ConfirmDialog, announce } from "./dialog.js";
export { Table } from "./table.js";

const CIRCLE = "M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 0 0 0-12.5";
const ICONS = {
  ok: `${CIRCLE}M5.3 8.2l1.9 1.9l3.5-3.9`,
  warn: "M8 2L14.5 13.5h-13zM8 6.6v2.8M8 11.4v.1",
  bad: "M5.4 1.75h5.2l3.65 3.65v5.2l-3.65 3.65H5.4L1.75 10.6V5.4zM6 6l4 4M10 6l-4 4",
  info: `${CIRCLE}M8 7.6v3.2M8 5.2v.1`,
  neutral: `${CIRCLE}M5.5 8h5`,
};

/** The symbol of a tone. It is decoration: text must say the same. */
export function Icon({ tone }) {
  return html`<svg class="icon tone-${tone}" viewBox="0 0 16 16" aria-hidden="true"><path d=${ICONS[tone]} /></svg>`;
}

/** A short status with the symbol of its tone. */
export function Badge({ tone = "neutral", children, ...rest }) {
  return html`<span class="badge tone-${tone}" ...${rest}><${Icon} tone=${tone} /><span>${children}</span></span>`;
}

/** The title of a page. `crumbs` is a list of `{label, href}`; `children` are the page's actions. */
export function PageHeader({ title, crumbs, badge, subtitle, children }) {
  return html`
    <div class="page-header">
      <div class="page-title">
        ${
          crumbs &&
          html`<nav class="crumbs" aria-label="Breadcrumb">
            ${crumbs.map((crumb) => html`<a href=${crumb.href}>${printable(crumb.label)}</a>`)}
          </nav>`
        }
        <div class="row">
          <h1>${printable(title)}</h1>
          ${badge}
        </div>
        ${subtitle && html`<p class="muted">${subtitle}</p>`}
      </div>
      <div class="row">${children}</div>
    </div>
  `;
}

/** A section with a heading. `flush` removes the padding, for a table. `actions` go beside the heading. */
export function Card({ title, actions, flush, class: extraClass = "", children, ...rest }) {
  return html`
    <section class="card ${extraClass}" ...${rest}>
      ${
        title &&
        html`<div class="card-header">
          <h2>${title}</h2>
          ${actions && html`<div class="row">${actions}</div>`}
        </div>`
      }
      <div class=${flush ? "card-body flush" : "card-body"}>${children}</div>
    </section>
  `;
}

/** A message that stands out from the page. */
export function Notice({ tone = "info", children, ...rest }) {
  return html`<div class="notice tone-${tone}" ...${rest}>
    <${Icon} tone=${tone} />
    <div>${children}</div>
  </div>`;
}

/** A large figure with a label and a line of detail. */
export function Stat({ label, value, detail }) {
  return html`
    <div class="stat">
      <div class="stat-label">${label}</div>
      <div class="stat-value">${value}</div>
      <div class="stat-detail">${detail}</div>
    </div>
  `;
}

/** A list of `[label, value]` pairs. Entries that are not arrays are skipped. */
export function Facts({ items }) {
  return html`
    <dl class="facts">
      ${items.filter(Array.isArray).map(
        ([label, value]) =>
          html`<div key=${label}>
            <dt>${label}</dt>
            <dd>${value ?? NONE}</dd>
          </div>`,
      )}
    </dl>
  `;
}

/** A bar that shows `value` out of `max`, with `text` beside it. By default, its tone warns when it is nearly full. */
export function Meter({ value, max, label, text, tone }) {
  const share = max > 0 ? Math.min(1, (value ?? 0) / max) : 0;
  tone ??= share >= 0.95 ? "bad" : share >= 0.8 ? "warn" : "info";
  return html`
    <span class="meter">
      <span class="meter-track" role="meter" aria-label=${label} aria-valuenow=${Math.round(share * 100)}>
        <span class="meter-fill tone-${tone}" style=${{ width: `${share * 100}%` }} />
      </span>
      ${text != null && html`<span class="meter-text">${text}</span>`}
    </span>
  `;
}

const AGE_REFRESH_MS = 5000;
const ageTick = new Store(0);
setInterval(() => document.hidden || ageTick.set(ageTick.value + 1), AGE_REFRESH_MS);

/** The time since `time` (Unix milliseconds or RFC 3339), kept current. */
export function Age({ time, suffix = "" }) {
  useStore(ageTick);
  return time ? html`<time title=${dateTime(time)}>${age(time)}${suffix}</time>` : NONE;
}

/** Stands for content that does not exist. */
export function Empty({ title, children }) {
  return html`
    <div class="empty">
      ${title && html`<p class="empty-title">${title}</p>`} ${children && html`<p>${children}</p>`}
    </div>
  `;
}

/** Stands for content that has not arrived. */
export function Loading() {
  return html`<div class="empty loading" role="status">Loading…</div>`;
}

/** Stands for content that the user may not see. */
export function Forbidden({ children }) {
  return html`
    <div class="empty" data-testid="forbidden">
      <p class="empty-title">You do not have access</p>
      <p>${children}</p>
    </div>
  `;
}

/** Shows a failed request. */
export function ErrorState({ error }) {
  if (error.code === 403) return html`<${Forbidden}>${sentence(error.message)}<//>`;
  return html`
    <div class="empty" role="alert">
      <p class="empty-title">${error.code === 404 ? "Not found" : "This could not be loaded"}</p>
      <p>${sentence(error.message)}</p>
    </div>
  `;
}

/** Returns the loading or error state of the first result of a `live.js` hook that has no data, or else `null`. */
export function placeholder(...results) {
  const error = results.find((result) => result.error)?.error;
  if (error) return html`<${ErrorState} error=${error} />`;
  return results.some((result) => result.loading) ? html`<${Loading} />` : null;
}

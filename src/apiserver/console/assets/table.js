// A table that filters, sorts and pages its rows, so that the document stays small however many there are.

import { number } from "./format.js";
import { html, useMemo, useState } from "./view.js";

const PAGE_SIZE = 25;
/** A shorter table needs no filter. */
const MIN_ROWS_TO_FILTER = 9;
const collator = new Intl.Collator("en", { numeric: true });

/**
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: any) => any} cell
 * @property {(row: any) => string | number} [sort] Makes the column sortable by this key.
 * @property {string} [class] `numeric` aligns right, `optional` hides on a phone, `wrap` allows several lines.
 */

/**
 * @param {object} props
 * @param {string} props.label What the rows are, in the plural, for screen readers.
 * @param {Column[]} props.columns
 * @param {any[]} props.rows
 * @param {(row: any) => string} [props.rowKey] Identifies a row, so that focus survives updates. Default: its UID.
 * @param {(row: any) => object} [props.rowProps] Attributes of a row's element.
 * @param {(row: any) => string} [props.filterText] Adds a filter field that searches this text.
 * @param {any} [props.empty] Shown if there are no rows.
 * @param {number} [props.pageSize]
 */
export function Table({ label, columns, rows, rowKey = uid, rowProps, filterText, empty, pageSize = PAGE_SIZE }) {
  const [filter, setFilter] = useState("");
  const [order, setOrder] = useState(null);
  const [wantedPage, setPage] = useState(0);
  const matching = useMemo(() => sortRows(filterRows(rows, filterText, filter), columns, order), [rows, filter, order]);
  if (rows.length === 0 && !filter) return html`<div class="empty">${empty ?? "None."}</div>`;

  const pages = Math.ceil(matching.length / pageSize);
  const page = Math.max(0, Math.min(wantedPage, pages - 1));
  const shown = matching.slice(page * pageSize, (page + 1) * pageSize);
  const onFilter = (event) => {
    setFilter(event.target.value);
    setPage(0);
  };
  const onSort = (title) => {
    setOrder({ title, descending: order?.title === title && !order.descending });
    setPage(0);
  };
  const renderRow = (row) => html`
    <tr key=${rowKey(row)} ...${rowProps?.(row)}>
      ${columns.map((column) => html`<td class=${column.class}>${column.cell(row)}</td>`)}
    </tr>
  `;
  return html`
    ${
      filterText &&
      (rows.length >= MIN_ROWS_TO_FILTER || filter) &&
      html`<div class="table-bar">
        <input type="search" aria-label="Filter ${label}" placeholder="Filter" value=${filter} onInput=${onFilter} />
        <span class="muted">${filter ? `${number(matching.length)} of` : "Total:"} ${number(rows.length)}</span>
      </div>`
    }
    <div class="table-scroll" role="group" aria-label=${label} tabindex="0">
      <table aria-label=${label}>
        <thead>
          <tr>
            ${columns.map((column) => html`<${ColumnHeader} column=${column} order=${order} onSort=${onSort} />`)}
          </tr>
        </thead>
        <tbody>
          ${shown.map(renderRow)}
        </tbody>
      </table>
    </div>
    ${matching.length === 0 && html`<div class="empty" role="status">Nothing matches the filter.</div>`}
    ${pages > 1 && html`<${Pager} label=${label} page=${page} pages=${pages} onPage=${setPage} />`}
  `;
}

function ColumnHeader({ column, order, onSort }) {
  const direction = order?.title === column.title ? (order.descending ? "descending" : "ascending") : undefined;
  const button = html`<button type="button" onClick=${() => onSort(column.title)}>${column.title}</button>`;
  return html`<th scope="col" class=${column.class} aria-sort=${direction}>${column.sort ? button : column.title}</th>`;
}

/** The buttons that choose among `pages` pages. The first `page` is 0. */
export function Pager({ label, page, pages, onPage }) {
  // A button that is really disabled would lose the focus on the first and the last page.
  const button = (text, target) => {
    const exists = target >= 0 && target < pages;
    return html`<button type="button" aria-disabled=${!exists} onClick=${() => exists && onPage(target)}>
      ${text}
    </button>`;
  };
  return html`
    <div class="table-bar pager" role="group" aria-label="Pages of ${label}">
      <span class="muted" aria-live="polite">Page ${number(page + 1)} of ${number(pages)}</span>
      <div class="row">${button("Previous", page - 1)}${button("Next", page + 1)}</div>
    </div>
  `;
}

function uid(object) {
  return object.metadata.uid;
}

function filterRows(rows, filterText, filter) {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  if (words.length === 0) return rows;
  return rows.filter((row) => {
    const text = filterText(row).toLowerCase();
    return words.every((word) => text.includes(word));
  });
}

function sortRows(rows, columns, order) {
  const key = columns.find((column) => column.title === order?.title)?.sort;
  if (!key) return rows;
  const sign = order.descending ? -1 : 1;
  return rows
    .map((row) => [key(row), row])
    .sort(([a], [b]) => sign * (typeof a === "string" ? collator.compare(a, b) : a - b))
    .map(([, row]) => row);
}

// Confirmation of actions, and the message that reports their result.

import { printable, sentence } from "./format.js";
import { Store, useStore } from "./store.js";
import { html, useId, useLayoutEffect, useRef, useState } from "./view.js";

const ANNOUNCEMENT_MS = 6000;
const announcement = new Store("");
let announcementTimer;

/** Shows a short message at the bottom of the window, and has screen readers read it. */
export function announce(text) {
  announcement.set(printable(text));
  clearTimeout(announcementTimer);
  announcementTimer = setTimeout(() => announcement.set(""), ANNOUNCEMENT_MS);
}

/** The place where `announce` shows its messages. */
export function Announcements() {
  const text = useStore(announcement);
  return html`<div class="toasts" role="status">${text && html`<div class="toast">${text}</div>`}</div>`;
}

/**
 * A modal dialog that is open for as long as it is rendered. If `onConfirm` throws, the dialog stays and shows why.
 *
 * @param {object} props
 * @param {string} props.title
 * @param {string} props.action The label of the submit button.
 * @param {boolean} [props.danger]
 * @param {boolean} [props.disabled] Disables the submit button.
 * @param {(form: FormData) => Promise<string | void>} props.onConfirm A returned text is announced.
 * @param {() => void} props.onClose
 */
export function ConfirmDialog({ title, action, danger, disabled, onConfirm, onClose, children }) {
  const dialog = useRef();
  const titleId = useId();
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState(null);
  useLayoutEffect(() => dialog.current.showModal(), []);

  const submit = async (event) => {
    event.preventDefault();
    if (busy) return;
    setBusy(true);
    setError(null);
    try {
      const result = await onConfirm(new FormData(event.target));
      dialog.current?.close();
      if (result) announce(result);
    } catch (failure) {
      if (dialog.current?.open) setError(failure);
      else announce(`${action} failed: ${sentence(failure.message)}`);
    } finally {
      setBusy(false);
    }
  };
  return html`
    <dialog ref=${dialog} aria-labelledby=${titleId} onClose=${onClose}>
      <form class="stack" onSubmit=${submit}>
        <h2 id=${titleId}>${printable(title)}</h2>
        ${children} ${error && html`<p class="notice tone-bad" role="alert">${sentence(error.message)}</p>`}
        <div class="row end">
          <button type="button" onClick=${() => dialog.current.close()}>Cancel</button>
          <button type="submit" class=${danger ? "danger" : "primary"} disabled=${disabled} aria-disabled=${busy}>
            ${action}
          </button>
        </div>
      </form>
    </dialog>
  `;
}

/** A button named `action` that opens a `ConfirmDialog` with the same properties. */
export function ActionButton(props) {
  const [open, setOpen] = useState(false);
  return html`
    <button type="button" aria-haspopup="dialog" onClick=${() => setOpen(true)}>${props.action}</button>
    ${open && html`<${ConfirmDialog} ...${props} onClose=${() => setOpen(false)} />`}
  `;
}

// Creates, changes and deletes keys. Each write names the revision that the user saw, and fails if that is outdated.

import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { call, useAction, useCall } from "./api.js";
import { Diff } from "./diff.js";
import { bytes, count, indentJson, isJson } from "./format.js";
import { unsaved } from "./state.js";
import { Author, Button, Dialog, Failure, Notice, Pending, Scope, finish, keyLink } from "./ui.js";
import { openUndo } from "./undo.js";

/** In base64, a larger file exceeds the 4 MB that the console accepts in one call. */
const MAX_FILE_BYTES = 2.5 * 1024 * 1024;

/** True if a text area returns the value unchanged. It would turn each carriage return into a line feed. */
const isEditable = (value) => value.base64 == null && !value.text.includes("\r");

const textValue = (text) => ({ text, format: isJson(text) ? "json" : "text" });

async function fileValue(file) {
  if (file.size > MAX_FILE_BYTES) {
    throw new Error(`The file has ${bytes(file.size)}. Choose one of at most ${bytes(MAX_FILE_BYTES)}.`);
  }
  const data = new Uint8Array(await file.arrayBuffer());
  try {
    return textValue(new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data));
  } catch {
    return { base64: btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join("")), format: "binary" };
  }
}

function put(key, { text, base64 }, mod_revision) {
  return call("put", { key, mod_revision, ...(base64 == null ? { text } : { base64 }) });
}

/** Edits a value as text, or replaces it with the content of a file. */
function ValueInput({ value, onChange, rows, children }) {
  const picker = useRef();
  const load = useAction(async (file) => onChange(await fileValue(file)));
  const submitOnControlEnter = (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) event.target.form.requestSubmit();
  };
  return html`
    ${isEditable(value)
      ? html`<label class="field">Value
          <textarea class="mono" rows=${rows} spellcheck=${false} value=${value.text} onKeyDown=${submitOnControlEnter}
            onInput=${(event) => onChange(textValue(event.target.value))} /></label>`
      : html`<${Notice} title="This value cannot be edited as text">
          <p>A text field would change its bytes. Download it, change it with another program, and load the file.</p><//>`}
    <input ref=${picker} type="file" hidden onChange=${({ target }) => target.files[0] && load.run(target.files[0])} />
    <div class="toolbar">
      <${Button} icon="file" onClick=${() => picker.current.click()}>Load a file…<//>
      ${value.format === "json" && isEditable(value) && html`
        <${Button} onClick=${() => onChange(textValue(indentJson(value.text)))}>Indent<//>`}
      <span class="spacer" />${children}
    </div>
    <${Failure} error=${load.error} />`;
}

/** Shows the difference and saves it. After a conflict, it shows the difference to the newer value and asks again. */
function Review({ name, opened, draft, onSaved, onClose }) {
  const [base, setBase] = useState(opened);
  const save = useAction(async () => {
    try {
      const { revision } = await put(name, draft, base.entry?.mod_revision ?? 0);
      onSaved();
      finish(`Saved as revision ${revision}`, () => openUndo({ key: name, revert: revision }));
    } catch (error) {
      if (error.code !== "conflict") throw error;
      setBase(await call("get", { key: name }));
    }
  });
  const conflict = base !== opened;
  // Each conflict needs its own confirmation, so that a double click cannot overwrite a value that the user has not seen.
  const [confirmed, setConfirmed] = useState(opened);
  return html`
    <${Dialog} title="Review your change" kind="wide" submit=${conflict ? "Overwrite" : "Save"} danger=${conflict}
      disabled=${confirmed !== base} action=${save} onClose=${onClose}>
      <p><code>${name}</code></p>
      ${conflict && html`
        <${Notice} tone="bad" title="Not saved: the key was ${base.entry ? "changed" : "deleted"} while you edited it">
          <p>The difference below starts from the current state.</p>
          ${base.origin && html`<p>Changed by <${Author} origin=${base.origin} /></p>`}
        <//>`}
      ${base.value?.format === "json" && draft.format !== "json" && html`
        <${Notice} tone="warn"><p>The current value is JSON, but the new one is not valid JSON.</p><//>`}
      <div class="card"><${Diff} before=${base.value} after=${draft} /></div>
      ${conflict && html`
        <label class="confirm">
          <input type="checkbox" checked=${confirmed === base} onChange=${(event) => setConfirmed(event.target.checked && base)} />
          Replace the other change with mine
        </label>`}
    <//>`;
}

/** `current` is a response of `get`. Later responses are ignored: the write is compared with what the user edited. */
export function Editor({ name, current, onClose }) {
  const [opened] = useState(current);
  const [draft, setDraft] = useState(opened.value);
  const [reviewing, setReviewing] = useState(false);
  const form = useRef();
  const changed = draft.text !== opened.value.text || draft.base64 != opened.value.base64;
  useLayoutEffect(() => form.current.querySelector("textarea, button").focus(), []);
  useLayoutEffect(() => {
    unsaved.set(changed);
    return () => unsaved.set(false);
  }, [changed]);
  const review = (event) => {
    event.preventDefault();
    setReviewing(changed);
  };
  return html`
    <form ref=${form} class="stack" onSubmit=${review}>
      <${ValueInput} value=${draft} rows="16" onChange=${setDraft}>
        <${Button} onClick=${onClose}>Cancel<//>
        <${Button} type="submit" kind="primary" disabled=${!changed}>Review change<//>
      <//>
    </form>
    ${reviewing && html`
      <${Review} name=${name} opened=${opened} draft=${draft} onSaved=${onClose} onClose=${() => setReviewing(false)} />`}`;
}

export function NewKey({ prefix }) {
  const [name, setName] = useState(prefix);
  const [draft, setDraft] = useState(textValue(""));
  const create = useAction(async () => {
    await put(name, draft, 0).catch((error) => {
      throw error.code === "conflict" ? new Error("This key already exists. Choose another name, or edit the key.") : error;
    });
    finish("Created the key");
    location.assign(keyLink(name));
  });
  return html`
    <${Dialog} title="New key" kind="wide" submit="Create" action=${create} disabled=${!name}>
      <label class="field">Key
        <input class="mono" value=${name} spellcheck=${false} autocapitalize="off" onInput=${(event) => setName(event.target.value)} />
      </label>
      <${ValueInput} value=${draft} rows="8" onChange=${setDraft} />
    <//>`;
}

/** Deletes `target`, which is `{key}` or `{prefix}`, if it passes the `guard`. */
async function remove(target, guard) {
  const { deleted, revision } = await call("delete", { ...target, ...guard });
  finish(`Deleted ${count(deleted, "key")}`, () => openUndo({ ...target, revert: revision }));
}

const UNDO_HINT = "You can undo this until the history is compacted.";

export function DeleteKey({ entry: { key, mod_revision } }) {
  const action = useAction(() => remove({ key }, { mod_revision }));
  return html`
    <${Dialog} title="Delete this key?" submit="Delete" danger action=${action}>
      <p><code>${key}</code></p><p class="muted">${UNDO_HINT}</p>
    <//>`;
}

export function DeletePrefix({ prefix }) {
  const { data, error } = useCall("tree", { prefix, separator: "", limit: 1 });
  const action = useAction(() => remove({ prefix }, { revision: data.revision }));
  return html`
    <${Dialog} title="Delete this folder?" submit=${data ? `Delete ${count(data.total, "key")}` : "Delete"} danger
      action=${action} disabled=${!data?.total}>
      <p>This deletes all <${Scope} prefix=${prefix} />.</p><p class="muted">${UNDO_HINT}</p>
      ${error && html`<${Pending} error=${error} />`}
    <//>`;
}

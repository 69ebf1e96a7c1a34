// The pane for one key: its value and its history. It follows changes of the key.

import { html, useState } from "./preact.js";
import { call, useCall, useFollow, usePages } from "./api.js";
import { OriginFacts, VERBS } from "./changes.js";
import { RevisionDiff } from "./diff.js";
import { DeleteKey, Editor } from "./edit.js";
import { bytes, duration, number, segments } from "./format.js";
import { dialog, link, route, separator, session } from "./state.js";
import { Author, Badge, Button, Disclosure, Empty, Facts, Icon, Kind, Masked, More, Pending, Share, Stamp, Time } from "./ui.js";
import { openUndo } from "./undo.js";
import { Value } from "./value.js";

function Version({ name, version: { revision, type, size, origin }, newest }) {
  const summary = html`
    <${Kind} type=${type} />
    <span class="what">
      ${VERBS[type]} <span class="muted">${type !== "delete" && bytes(size)}</span> ${newest && type !== "delete" && html`<${Badge}>Current<//>`}
    </span>
    <${Stamp} origin=${origin} revision=${revision} />`;
  const to = newest ? revision - 1 : Math.max(revision, session.get().oldest_revision);
  const action = html`
    <${Button} kind="small quiet" icon="undo" label="${newest ? "Undo" : "Restore"} revision ${revision}"
      onClick=${() => openUndo({ key: name, to })}>${newest ? "Undo" : "Restore"}<//>`;
  return html`
    <${Disclosure} open=${newest} summary=${summary} action=${action}>
      <${OriginFacts} origin=${origin} />
      <div class="card"><${RevisionDiff} name=${name} from=${revision - 1} to=${revision} /></div>
    <//>`;
}

function History({ name }) {
  const pages = usePages("history", { key: name }, { field: "versions", batch: 30 });
  const compacted = pages.complete && pages.last.compacted;
  return html`
    <${Pending} error=${pages.error} ready=${pages.last} />
    ${pages.items.length > 0 && html`
      <div class="card feed versions">
        ${pages.items.map((version, index) => html`
          <${Version} key=${version.revision} name=${name} version=${version} newest=${index === 0} />`)}
      </div>
      ${compacted && html`<p class="note centered">Older versions, if there were any, are compacted.</p>`}`}
    ${pages.complete && !pages.items.length && html`
      <${Empty} icon="changes" title="No history">
        ${compacted ? "This key has not existed since the last compaction." : "This key has never existed."}
      <//>`}
    <${More} pages=${pages} label="Show older versions" progress="Reading the history…" />`;
}

function KeyFacts({ current: { entry, origin, ttl } }) {
  const lease = entry.lease && html`
    <a class="mono" href=${link("leases", { id: entry.lease })}>${entry.lease}</a>
    ${ttl != null && html`<span class="muted"> · ${duration(ttl)} left</span>`}`;
  return html`
    <${Facts} items=${{
      Size: bytes(entry.size),
      Version: number(entry.version),
      Created: `rev ${entry.create_revision}`,
      Changed: html`rev ${entry.mod_revision}${origin?.time && html`<span class="muted"> · <${Time} time=${origin.time} /></span>`}`,
      Author: origin && html`<${Author} origin=${origin} />`,
      Lease: lease,
    }} />`;
}

/** Loads a key, and loads it again after each change. Returns `{data, error}`, like `useCall`. */
function useKey(name) {
  const loaded = useCall("get", { key: name });
  const [followed, setFollowed] = useState();
  useFollow(name, loaded.data?.revision, async ({ commits, skipped }) => {
    // A large commit lists only its first changes, so it may include the key without naming it.
    const includesKey = ({ changes, count }) => count > changes.length || changes.some(({ key }) => key === name);
    if (skipped || commits.some(includesKey)) setFollowed(await call("get", { key: name }).catch(() => followed));
  });
  return { ...loaded, data: followed?.revision > loaded.data?.revision ? followed : loaded.data };
}

export function KeyPane({ name }) {
  const { params } = route.use();
  const { data, error } = useKey(name);
  const [editing, setEditing] = useState(false);
  const tab = params.tab === "history" ? "history" : "value";
  const tabLink = (id, text) => html`
    <a href=${link("keys", { ...params, tab: id === "value" ? null : id })} aria-keyshortcuts=${id[0]}
      aria-current=${tab === id ? "page" : null}>${text}</a>`;
  const isObject = data?.value?.format === "kubernetes";
  const canWrite = session.get().write && data?.entry && !editing && !isObject;
  return html`
    <div class="pane-head">
      <a class="button quiet square back" href=${link("keys", { ...params, key: null, tab: null })} aria-label="Back to the list">
        <${Icon} name="chevron" />
      </a>
      <h2 class="mono">${name}</h2>
      <div class="toolbar">
        <${Share} target=${{ key: name }} />
        ${canWrite && html`
          <${Button} icon="trash" label="Delete key" onClick=${() => dialog.set(html`<${DeleteKey} entry=${data.entry} />`)} />
          <${Button} icon="update" shortcut="e" onClick=${() => setEditing(true)}>Edit<//>`}
      </div>
    </div>
    <${Pending} error=${error} ready=${data} />
    ${data?.entry && html`<${KeyFacts} current=${data} />`}
    ${editing && html`<${Editor} name=${name} current=${data} onClose=${() => setEditing(false)} />`}
    ${data && !editing && html`
      <nav class="tabs" aria-label="Key">${tabLink("value", "Value")}${tabLink("history", "History")}</nav>
      ${tab === "history" && html`<${History} key=${data.entry?.mod_revision ?? 0} name=${name} />`}
      ${tab === "value" && data.entry && html`
        <${Masked} name=${name}><${Value} name=${segments(name, separator()).at(-1) || "value"} value=${data.value} /><//>
        ${isObject && html`<p class="muted">Change this object with <code>kubectl</code>: the API server must validate every change.</p>`}`}
      ${tab === "value" && !data.entry && html`
        <${Empty} icon="file" title="This key does not exist">
          If it was deleted, <a href=${link("keys", { ...params, tab: "history" })}>its history</a> has the last value.
        <//>`}`}`;
}

// The view "Leases": each lease with its remaining time and its keys.

import { html, useMemo, useState } from "./preact.js";
import { useCall } from "./api.js";
import { clip, count, duration } from "./format.js";
import { link, route } from "./state.js";
import { Button, Command, Empty, Facts, Header, Icon, Meter, Pending, Table, keyLink, useNow } from "./ui.js";

/** Clients renew their leases, so the countdown on the page is corrected this often. */
const POLL_MS = 5000;

function Remaining({ lease }) {
  const received = useMemo(Date.now, [lease]);
  const seconds = Math.ceil(lease.ttl - (useNow(1000) - received) / 1000);
  const share = seconds / lease.granted;
  return html`<div class="remaining"><${Meter} share=${share} tone=${share < 0.2 ? "warn" : ""} />${duration(seconds)}</div>`;
}

function LeaseKeys({ lease, limit }) {
  if (!lease.count) return html`<span class="muted">${lease.count === 0 ? "No keys" : "No permission to read the keys"}</span>`;
  const keys = lease.keys.slice(0, limit);
  return html`
    <ul class="lease-keys">
      ${keys.map((key) => html`<li><a class="mono" href=${keyLink(key)}>${clip(key)}</a></li>`)}
      ${lease.count > keys.length && html`<li class="muted">and ${count(lease.count - keys.length, "more key")}</li>`}
    </ul>`;
}

function Lease({ id }) {
  const { data, error } = useCall("lease", { id }, POLL_MS);
  const ended = error?.code === "not_found";
  return html`
    <nav class="breadcrumbs" aria-label="Lease">
      <a href=${link("leases")}>All leases</a><${Icon} name="chevron" /><span class="mono">${id}</span>
    </nav>
    ${ended
      ? html`<${Empty} icon="leases" title="This lease has ended">
          It expired or was revoked. Its keys are among the <a href=${link("changes")}>changes</a>.<//>`
      : html`<${Pending} error=${error} ready=${data} />`}
    ${data && !ended && html`
      <${Facts} kind="tiles" items=${{ Remaining: html`<${Remaining} lease=${data} />`, "Granted for": duration(data.granted) }} />
      <h2>Keys</h2>
      <div class="card padded"><${LeaseKeys} lease=${data} /></div>`}`;
}

function List() {
  // The cursors of the pages up to the current one.
  const [cursors, setCursors] = useState([]);
  const { data, error } = useCall("leases", { cursor: cursors.at(-1) }, POLL_MS);
  return html`
    <${Pending} error=${error} ready=${data} />
    ${data?.total === 0 && html`
      <${Empty} icon="leases" title="No leases">
        A lease deletes its keys when it expires. Create one with <${Command} text="kv put KEY VALUE --ttl=60" />.
      <//>`}
    ${data?.total > 0 && html`
      <${Table} label="Leases" kind="leases" headings=${["Keys", "Lease", "Remaining", "Granted for"]}>
        ${data.items.map((lease) => html`
          <tr key=${lease.id}>
            <td class="wrap"><${LeaseKeys} lease=${lease} limit=${2} /></td>
            <th scope="row"><a class="mono" data-row href=${link("leases", { id: lease.id })}>${lease.id}</a></th>
            <td><${Remaining} lease=${lease} /></td>
            <td class="muted">${duration(lease.granted)}</td>
          </tr>`)}
      <//>
      <div class="toolbar">
        <span class="muted">${count(data.total, "lease")}</span><span class="spacer" />
        ${cursors.length > 0 && html`<${Button} onClick=${() => setCursors(cursors.slice(0, -1))}>Previous<//>`}
        ${data.cursor != null && html`<${Button} onClick=${() => setCursors([...cursors, data.cursor])}>Next<//>`}
      </div>`}`;
}

export function Leases() {
  const { id } = route.use().params;
  return html`<${Header} title="Leases" /><div class="content stack">${id ? html`<${Lease} id=${id} />` : html`<${List} />`}</div>`;
}

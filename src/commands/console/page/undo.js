// The dialogs that return a key or a prefix to an earlier revision. Nothing is written before the plan is confirmed.

import { html, useState } from "./preact.js";
import { call, useAction, useCall } from "./api.js";
import { RevisionDiff } from "./diff.js";
import { clip, count, dateTime, number } from "./format.js";
import { dialog, session } from "./state.js";
import { Author, Badge, Button, Command, Dialog, Disclosure, Kind, Notice, Pending, Scope, finish } from "./ui.js";

/**
 * Opens the plan for a `target`. It has a `key` or a `prefix`, and the revision to `revert` or to return `to`.
 * The optional `origin` belongs to the reverted revision.
 */
export const openUndo = (target, origin) => dialog.set(html`<${Undo} target=${target} origin=${origin} />`);

function Steps({ steps, total, plan }) {
  return total > 0 && html`
    <div class="card steps">
      ${steps.map((step) => html`
        <${Disclosure} key=${step.key} open=${total === 1 && step.action !== "skip"} summary=${html`
          <${Kind} type=${step.action} />
          <span class="what">${step.action} <span class="mono">${clip(step.key)}</span> <span class="muted">(${step.reason})</span></span>`}>
          <${RevisionDiff} name=${step.key} from=${plan.revision} to=${plan.to} />
        <//>`)}
      ${total > steps.length && html`<p class="note">and ${count(total - steps.length, "more key")}</p>`}
    </div>`;
}

function Totals({ plan }) {
  const badge = (keys, tone, verb) => keys > 0 && html`<${Badge} tone=${tone}>${count(keys, "key")} to ${verb}<//>`;
  return html`
    <div class="toolbar">
      ${badge(plan.creates, "good", "create")}${badge(plan.updates, "accent", "overwrite")}
      ${badge(plan.deletes, "bad", "delete")}${badge(plan.skipped_count, "", "skip")}
      <span class="spacer" />
      ${plan.count > 1 && html`<span class="muted">in ${count(plan.transactions, "transaction")}</span>`}
    </div>`;
}

function Undo({ target: initial, origin }) {
  // Each attempt loads a new plan, which the user has to confirm.
  const [{ attempt, target }, setState] = useState({ attempt: 0, target: initial });
  const retry = (options) => setState({ attempt: attempt + 1, target: { ...target, ...options } });
  return html`<${Attempt} key=${attempt} target=${target} origin=${origin} retry=${retry} />`;
}

const PROGRESS_POLL_MS = 500;

function Progress({ id, total }) {
  const { data } = useCall("undo/progress", { id }, PROGRESS_POLL_MS);
  return html`<span role="status">${number(data?.applied ?? 0)} of ${count(total, "key")} written</span>`;
}

function Attempt({ target, origin, retry }) {
  const { write } = session.get();
  const { data: plan, error } = useCall("undo/plan", target);
  const [id] = useState(() => crypto.getRandomValues(new BigUint64Array(1))[0].toString(16));
  const apply = useAction(async () => {
    const { to, revision, fingerprint } = plan;
    const { applied } = await call("undo/apply", { ...target, id, to, revision, fingerprint });
    finish(`${plan.deletes ? "Changed" : "Restored"} ${count(applied, "key")}`);
  });
  const scope = target.key == null ? html`<${Scope} prefix=${target.prefix} />` : html`<code>${target.key}</code>`;
  const title = target.revert ? `Undo revision ${target.revert}` : plan ? `Return to revision ${plan.to}` : "Undo";
  const progress = apply.busy && plan.transactions > 1 && html`<${Progress} id=${id} total=${plan.count} />`;
  const submit = write && plan?.count > 0 && (progress || `${plan.deletes ? "Change" : "Restore"} ${count(plan.count, "key")}`);
  return html`
    <${Dialog} title=${title} kind="wide" submit=${submit} danger=${plan?.deletes > 0} action=${apply}
      disabled=${Boolean(apply.error)} recover=${html`<${Button} onClick=${() => retry()}>Plan again<//>`}>
      <${Pending} error=${error} ready=${plan} />
      ${plan && html`
        <p>${target.revert ? html`This undoes only that revision, for ${scope}.` : html`This undoes every later change to ${scope}.`}</p>
        ${origin?.time && html`<p class="muted">Changed by <${Author} origin=${origin} /> on ${dateTime(origin.time)}.</p>`}
        ${plan.count === 0 && html`<${Notice} title="There is nothing to change" />`}
        ${plan.count > 0 && !write && html`<${ReadOnly} />`}
        ${plan.lease_ended > 0 && html`
          <${Notice} tone="warn" action=${html`<${Button} onClick=${() => retry({ without_lease: true })}>Include them<//>`}>
            <p>Keys whose lease has ended are skipped. If you include them, they never expire.</p>
          <//>`}
        ${plan.leases_removed > 0 && html`
          <${Notice} tone="warn"><p>This removes the lease of ${count(plan.leases_removed, "key")}, which will then never expire.</p><//>`}
        ${plan.count + plan.skipped_count > 0 && html`<${Totals} plan=${plan} />`}
        <${Steps} steps=${plan.skipped} total=${plan.skipped_count} plan=${plan} />
        <${Steps} steps=${plan.steps} total=${plan.count} plan=${plan} />`}
    <//>`;
}

function ReadOnly() {
  return html`<${Notice}><p>The console is read-only. To apply this plan, start it with <${Command} text="kv console --write" />.</p><//>`;
}

/** Asks for the revision or time to which a prefix returns. */
export function RollBack({ prefix }) {
  const { origins, oldest_revision, oldest_time } = session.get();
  const [to, setTo] = useState("");
  const next = useAction(async () => openUndo({ prefix, to: /^[\d,\s]+$/.test(to) ? Number(to.replace(/\D/g, "")) : to }));
  return html`
    <${Dialog} title="Roll back" submit="Show the plan" action=${next} disabled=${!to.trim()}>
      <p>Return <${Scope} prefix=${prefix} /> to an earlier state. You see the plan before anything is written.</p>
      <label class="field">${origins ? "Time or revision" : "Revision"}
        <input value=${to} placeholder=${origins ? "10 minutes ago" : ""} onInput=${(event) => setTo(event.target.value)} />
      </label>
      <p class="muted">The history starts at revision ${oldest_revision}${oldest_time && `, ${dateTime(oldest_time)}`}.</p>
    <//>`;
}

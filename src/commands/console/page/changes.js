// The view "Changes": the revisions that changed a prefix, newest first, with new ones arriving live.

import { html, useState } from "./preact.js";
import { reload, useFollow, usePages } from "./api.js";
import { RevisionDiff } from "./diff.js";
import { bytes, clip, count, dateTime, folderOf, groupRoutine, isExpiry, number } from "./format.js";
import { dialog, route, separator, session, setParams } from "./state.js";
import { Button, Choice, Disclosure, Empty, Facts, Filter, Header, Kind, More, Pending, Stamp, keyLink } from "./ui.js";
import { RollBack, openUndo } from "./undo.js";

/** After this many live commits, the list stops growing until the user reloads it. */
const MAX_LIVE_COMMITS = 300;

/** A group counts as one row of a batch for each of this many commits. That bounds the reads for a key that changes often. */
const COMMITS_PER_ROW = 20;

export const VERBS = { create: "Created", update: "Updated", delete: "Deleted" };

const REQUESTS = {
  put: "Put",
  delete: "Delete",
  txn: "Transaction",
  lease_revoke: "Lease revoked",
  lease_expiry: "Lease expired",
  migration: "Migration",
};

function Summary({ commit }) {
  const { changes, created, deleted } = commit;
  const several = deleted === commit.count ? "delete" : created === commit.count ? "create" : null;
  const type = commit.count === 1 ? changes[0].type : several;
  const folder = folderOf(commit.prefix, separator());
  const what = commit.count === 1
    ? html`<span class="mono">${clip(changes[0].key)}</span>`
    : html`<b>${count(commit.count, "key")}</b>${folder && html` in <span class="mono">${folder}</span>`}`;
  const mixed = !type && deleted > 0 && `, ${number(deleted)} of them deleted`;
  return html`
    <${Kind} type=${isExpiry(commit) ? "leases" : (type ?? "update")} />
    <span class="what"><span class="muted">${isExpiry(commit) ? "Expired" : (VERBS[type] ?? "Changed")}</span> ${what}${mixed}</span>
    <${Stamp} origin=${commit.origin} revision=${commit.revision} />`;
}

export function OriginFacts({ origin }) {
  return origin && html`
    <${Facts} items=${{
      Time: origin.time && dateTime(origin.time),
      User: origin.user,
      Certificate: origin.certificate,
      Address: origin.address,
      Request: REQUESTS[origin.kind],
      Lease: origin.lease,
    }} />`;
}

function Details({ commit: { changes, count: total, origin, revision } }) {
  const diff = (key) => html`<${RevisionDiff} name=${key} from=${revision - 1} to=${revision} />`;
  const history = (key) => html`<a class="button small" href=${keyLink(key, { tab: "history" })}>History</a>`;
  const summary = ({ type, key, size }) => html`
    <${Kind} type=${type} /><span class="visually-hidden">${VERBS[type]}</span>
    <span class="what mono">${clip(key)}</span><span class="muted">${size != null && bytes(size)}</span>`;
  return html`
    <${OriginFacts} origin=${origin} />
    <div class="card">
      ${changes.map((change) => html`
        <${Disclosure} open=${total === 1} summary=${summary(change)} action=${history(change.key)}>${diff(change.key)}<//>`)}
      ${total > changes.length && html`<p class="note">and ${count(total - changes.length, "more key")}</p>`}
    </div>`;
}

/** Keeps the columns aligned in a row without a button. */
const NO_ACTION = html`<span class="button small no-action" />`;

function Commit({ commit }) {
  // The server cuts a very long key, and marks the cut. The prefix is always valid.
  const [{ key }] = commit.changes;
  const target = commit.count === 1 && !key.endsWith("\\…") ? { key } : { prefix: commit.prefix };
  // An undo skips the keys of a lease that has ended.
  const undo = isExpiry(commit) ? NO_ACTION : html`
    <${Button} kind="small quiet" icon="undo" label="Undo revision ${commit.revision}"
      onClick=${() => openUndo({ ...target, revert: commit.revision }, commit.origin)}>Undo<//>`;
  return html`<${Disclosure} summary=${html`<${Summary} commit=${commit} />`} action=${undo}><${Details} commit=${commit} /><//>`;
}

/** A row for routine commits: see `groupRoutine`. It has the stamp of the newest one. */
function Group({ commits }) {
  const [newest] = commits;
  const what = isExpiry(newest)
    ? html`<span class="muted">${count(commits.length, "lease")} expired</span>`
    : html`<span class="muted">Updated</span> <span class="mono">${clip(newest.changes[0].key)}</span> <b>${count(commits.length, "time")}</b>`;
  const summary = html`
    <${Kind} type=${isExpiry(newest) ? "leases" : "update"} /><span class="what">${what}</span>
    <${Stamp} origin=${newest.origin} revision=${newest.revision} />`;
  return html`
    <${Disclosure} summary=${summary} action=${NO_ACTION}>
      <div class="card feed">${commits.map((commit) => html`<${Commit} key=${commit.revision} commit=${commit} />`)}</div>
    <//>`;
}

/** For each filter of deletions, the number of keys that a revision must have deleted. */
const MIN_DELETED = { deletions: 1, bulk: 2 };

/** The list of commits. `onCommits` receives the new ones. While it is `paused`, it does not follow. */
export function Feed({ prefix, minDeleted, user, paused, batch = 50, onCommits }) {
  const deletes = minDeleted > 0;
  const size = (commits) => Math.max(groupRoutine(commits).length, commits.length / COMMITS_PER_ROW);
  const pages = usePages("log", { prefix, deletes, min_keys: minDeleted, user }, { field: "commits", batch, size });
  // The live commits continue one response of `log`, and are dropped with it.
  const [arrived, setArrived] = useState({});
  const live = arrived.first && arrived.first === pages.first ? arrived : { commits: [], after: pages.first?.revision };
  const full = live.skipped || live.commits.length >= MAX_LIVE_COMMITS;
  const matches = ({ deleted, origin }) =>
    (!deletes || (deleted >= minDeleted && !isExpiry({ origin }))) && (!user || user === (origin?.user ?? origin?.certificate));
  const error = useFollow(prefix, paused || full ? null : live.after, ({ commits, after, skipped }) => {
    // If the server left commits out, the list stops, so that it has no gap.
    const added = skipped ? [] : commits.filter(matches).reverse();
    setArrived({ first: pages.first, commits: [...added, ...live.commits], after, skipped });
    onCommits?.(commits);
  });
  const commits = [...live.commits, ...pages.items];
  const ending = pages.last?.compacted ? "Older changes are compacted." : "This is the start of the history.";
  return html`
    <${Pending} error=${pages.error ?? error} ready=${pages.last} />
    ${full && html`
      <div class="more"><span>There are too many new changes to list them live.</span>
        <${Button} onClick=${reload}>Show the newest<//></div>`}
    ${commits.length > 0 && html`
      <div class="card feed">
        ${groupRoutine(commits).map((row) => html`
          <${row.length > 1 ? Group : Commit} key=${row.at(-1).revision} commit=${row[0]} commits=${row} />`)}
      </div>
      ${pages.complete && html`<p class="note centered">${ending}</p>`}`}
    ${pages.complete && !commits.length && html`
      <${Empty} icon="changes" title=${deletes ? "No deletions" : "No changes"}>
        ${pages.last.compacted && "Older changes are compacted. "}New ones appear here as they happen.
        ${deletes && session.get().origins && " Keys that expired with their lease are listed under All."}
      <//>`}
    <${More} pages=${pages} label="Show older changes" progress="Reading the history…" />`;
}

export function Changes() {
  const { params } = route.use();
  const { origins, root, prefixes } = session.get();
  const prefix = params.prefix ?? (root ? "" : (prefixes[0] ?? ""));
  const [paused, setPaused] = useState(false);
  return html`
    <${Header} title="Changes">
      <${Button} kind="quiet" shortcut="p" aria-pressed=${!paused} onClick=${() => setPaused(!paused)}>
        <span class="dot ${paused ? "" : "good"}" />${paused ? "Paused" : "Live"}
      <//>
      <${Button} icon="undo" onClick=${() => dialog.set(html`<${RollBack} prefix=${prefix} />`)}>Roll back…<//>
    <//>
    <div class="content stack">
      <div class="toolbar">
        <${Filter} label="Prefix" placeholder="all keys" shortcut="/" value=${prefix}
          onChange=${(text) => setParams({ prefix: text })} />
        ${origins && html`
          <${Filter} label="Author" placeholder="anyone" value=${params.user ?? ""}
            onChange=${(text) => setParams({ user: text || null })} />`}
        <${Choice} label="Type of change" options=${{ all: "All", deletions: "Deletions", bulk: "Bulk deletions" }}
          value=${params.only ?? "all"} onChange=${(only) => setParams({ only: only === "all" ? null : only })} />
      </div>
      <${Feed} prefix=${prefix} minDeleted=${MIN_DELETED[params.only]} user=${params.user} paused=${paused} />
    </div>`;
}

// The view "Members": the state of each member, broken links, the findings of `kv doctor`, charts, and maintenance.

import { html, useState } from "./preact.js";
import { call, useAction, useCall } from "./api.js";
import { Chart } from "./chart.js";
import { UNKNOWN, bytes, capitalize, count, duration, number, percent, rounded } from "./format.js";
import { dialog, session } from "./state.js";
import { Badge, Button, Dialog, Disclosure, Empty, Failure, Header, Notice, Pending, Table, finish } from "./ui.js";

/** Members are asked one after the other, so under load a smaller lag is only an effect of measuring. */
const NOTABLE_LAG = 100;
const CERTIFICATE_WARNING_DAYS = 30;
const CHART_POLL_MS = 5000;

const ROLE_TONES = { leader: "accent", "no leader": "warn", unreachable: "bad" };
const LEVEL_TONES = { broken: "bad", risk: "warn", note: "" };

/** Sums up a response of `members` for the sidebar. */
export function health({ data, error }) {
  if (error) return { tone: "bad", text: "No connection" };
  if (!data) return { tone: "", text: "Checking…" };
  const down = data.members.filter(({ role }) => role === "unreachable").length;
  const lagging = data.members.find(({ lag }) => lag >= NOTABLE_LAG);
  const problems = data.findings.filter(({ level }) => level !== "note");
  if (data.behind_proxy) return problems.length ? { tone: "bad", text: count(problems.length, "problem") } : { tone: "", text: "Through a proxy" };
  if (data.split) return { tone: "bad", text: "Separate clusters" };
  const tone = !data.leader || problems.some(({ level }) => level === "broken") ? "bad" : "warn";
  if (down) return { tone, text: `${count(down, "member")} down` };
  if (!data.leader) return { tone, text: data.members.some(({ role }) => role === "unknown") ? "Cannot see all members" : "No leader" };
  if (data.alarms.length) return { tone: "bad", text: count(data.alarms.length, "alarm") };
  if (data.links) return { tone, text: "Broken link" };
  if (lagging) return { tone, text: `${lagging.name} lags` };
  return problems.length ? { tone, text: count(problems.length, "problem") } : { tone: "good", text: "Healthy" };
}

export const versionOf = ({ kv_version, server, version }) => kv_version ?? `${server === "etcd" ? "etcd" : "API"} ${version}`;

function MoveLeader({ member }) {
  const move = useAction(async () => {
    await call("move-leader", { id: member.id });
    finish(`${member.name} is the leader`);
  });
  return html`
    <${Dialog} title="Make ${member.name} the leader?" submit="Move the leader" action=${move}>
      <p>Writes wait for a moment while the leader changes. No data is lost.</p>
    <//>`;
}

function Compact({ newest }) {
  const { oldest_revision: oldest, keep_history_ms: kept } = session.get();
  const [revision, setRevision] = useState(String(newest));
  const compact = useAction(async () => {
    const { oldest_revision: reached } = await call("compact", { revision: Number(revision) });
    finish(kept && reached < Number(revision) ? "Postponed: --keep-history still keeps these revisions" : "Compacted the history");
  });
  return html`
    <${Dialog} title="Compact the history?" submit="Compact" danger action=${compact}>
      <p>This frees the space of old versions. Current values stay. <b>Changes up to this revision can no longer be undone.</b></p>
      <label class="field">Oldest revision to keep
        <input type="number" required min=${oldest} max=${newest} value=${revision} onInput=${(event) => setRevision(event.target.value)} />
      </label>
      <p class="muted">
        The history has the revisions ${oldest} to ${newest}.
        ${kept > 0 && ` The members keep the last ${duration(kept / 1000)} in any case.`}
      </p>
    <//>`;
}

function Disarm() {
  const disarm = useAction(async () => finish(`Cleared ${count((await call("disarm")).cleared, "alarm")}`));
  return html`
    <${Dialog} title="Clear the alarms?" submit="Clear alarms" action=${disarm}>
      <p>The cluster accepts writes again. If the cause is not fixed, the alarm returns.</p>
    <//>`;
}

function Lag({ lag }) {
  if (lag >= NOTABLE_LAG) return html`<${Badge} tone="warn">${number(lag)} behind<//>`;
  return number(lag);
}

function Certificate({ days }) {
  if (days == null) return UNKNOWN;
  const text = days < 0 ? "Expired" : `${count(Math.floor(days), "day")} left`;
  return days < CERTIFICATE_WARNING_DAYS ? html`<${Badge} tone=${days < 0 ? "bad" : "warn"}>${text}<//>` : text;
}

function Member({ member, manage, tls }) {
  const share = member.db_size / member.quota;
  const move = () => dialog.set(html`<${MoveLeader} member=${member} />`);
  const figures = html`
    <td class="figure" data-label="Behind"><${Lag} lag=${member.lag} /></td>
    <td class="figure" data-label="Database">
      ${bytes(member.db_size)}${member.quota && html`<small>${percent(share)} of ${bytes(member.quota)}</small>`}
    </td>
    <td class="figure" data-label="Free disk">${bytes(member.disk_free)}</td>
    <td class="figure" data-label="Memory">${bytes(member.memory)}</td>
    <td data-label="Version">${versionOf(member)}${member.kv_version && html`<small>API ${member.version}</small>`}</td>
    ${tls && html`<td data-label="Certificate"><${Certificate} days=${member.certificate_days} /></td>`}`;
  return html`
    <tr>
      <th scope="row"><b title=${member.id}>${member.name}</b><small>${member.endpoint?.replace(/^\w+:\/\//, "")}</small></th>
      <td><${Badge} tone=${ROLE_TONES[member.role]}>${capitalize(member.role)}<//></td>
      ${member.problem ? html`<td class="muted wrap" colspan=${tls ? 6 : 5}>${capitalize(member.problem)}</td>` : figures}
      ${manage && html`
        <td class="figure action">${member.role === "follower" && html`
          <${Button} kind="small" label="Make leader: ${member.name}" onClick=${move}>Make leader<//>`}</td>`}
    </tr>`;
}

function Reach({ link }) {
  if (!link) return UNKNOWN;
  if (link.state === "broken") return html`<${Badge} tone="bad">Broken<//>`;
  if (link.state === "unknown") return html`<span class="muted">Unknown</span>`;
  return link.round_trip_ms == null ? "Connected" : `${rounded(link.round_trip_ms)} ms`;
}

/** Shows which member reaches which, with the round trips. */
function Links({ links }) {
  const names = [...new Set(links.map(({ from }) => from))];
  const between = (from, to) => links.find((link) => link.from === from && link.to === to);
  return html`
    <h2>Links and round trips</h2>
    <${Table} label="Links" headings=${["From", ...names.map((name) => `To ${name}`)]}>
      ${names.map((from) => html`
        <tr key=${from}>
          <th scope="row"><b>${from}</b></th>
          ${names.map((to) => html`<td><${Reach} link=${between(from, to)} /></td>`)}
        </tr>`)}
    <//>`;
}

function Findings({ findings }) {
  const summary = ({ level, problem }) => html`
    <${Badge} tone=${LEVEL_TONES[level]}>${capitalize(level)}<//><span class="what">${problem}</span>`;
  return findings.length > 0 && html`
    <div class="card findings">
      ${findings.map((finding) => html`
        <${Disclosure} key=${finding.condition + finding.problem} open=${finding.level === "broken"} summary=${summary(finding)}>
          <p class="lines muted">${finding.evidence.trim()}</p>
          ${finding.fix && html`<h3>How to fix it</h3><pre>${finding.fix.trim()}</pre>`}
        <//>`)}
    </div>`;
}

/** Runs the rules of `kv doctor` that are too expensive to repeat every few seconds. */
function Checks() {
  const doctor = useAction((compare) => call("doctor", { compare }));
  return html`
    <div class="section-head">
      <h2>Full check</h2>
      <div class="toolbar">
        ${doctor.busy && html`<span class="spinner" role="status" aria-label="Checking" />`}
        ${session.get().root && html`<${Button} onClick=${() => doctor.run(true)}>Check and compare data<//>`}
        <${Button} onClick=${() => doctor.run(false)}>Check now<//>
      </div>
    </div>
    <${Failure} error=${doctor.error} />
    ${doctor.data && html`<p>Checked: ${doctor.data.summary}</p>`}
    <${Findings} findings=${doctor.data?.findings ?? []} />
    ${doctor.data?.findings.length === 0 && html`<${Notice} tone="good" title="No problems found" />`}
    ${!doctor.data && html`<p class="muted">Runs all rules of <code>kv doctor</code>. To compare data, each member reads all of its keys once.</p>`}`;
}

function Charts() {
  const { data, error } = useCall("charts", {}, CHART_POLL_MS);
  if (!data) return html`<${Pending} error=${error} />`;
  if (!data.members.some(({ points }) => points.length)) {
    return html`<div class="card"><${Empty} icon="usage" title="No measurements yet">The charts start within half a minute.<//></div>`;
  }
  // etcd 3.4 and 3.5 do not measure the latency of requests.
  const has = (field) => data.members.some(({ points }) => points.some((point) => point[field] != null));
  const [title, field] = has("p99_ms") || !has("fsync_p99_ms") ? ["Latency", "p99_ms"] : ["Disk sync", "fsync_p99_ms"];
  return html`
    <div class="charts">
      <${Chart} title="Requests" unit="per second" field="requests" charts=${data} />
      <${Chart} title=${title} unit="99th percentile, in ms" field=${field} charts=${data} />
    </div>`;
}

export function Members({ cluster }) {
  const { data, error } = cluster;
  const manage = session.get().write && session.get().root;
  const tls = data?.members.some(({ certificate_days }) => certificate_days != null);
  const headings = ["Member", "Role", ">Behind", ">Database", ">Free disk", ">Memory", "Version", tls && "Certificate", manage && ">Action"];
  const disarm = manage && html`<${Button} onClick=${() => dialog.set(html`<${Disarm} />`)}>Clear alarms…<//>`;
  return html`
    <${Header} title="Members">
      ${manage && data?.revision > 0 && html`<${Button} onClick=${() => dialog.set(html`<${Compact} newest=${data.revision} />`)}>Compact…<//>`}
    <//>
    <div class="content stack">
      <${Pending} error=${error} ready=${data} />
      ${data && html`
        <p class="summary"><span class="dot ${health(cluster).tone}" />${error && "Last known state: "}${data.summary}</p>
        ${!data.behind_proxy && html`
          <${Table} label="Members" kind="members" headings=${headings.filter(Boolean)}>
            ${data.members.map((member) => html`<${Member} key=${member.id} member=${member} manage=${manage} tls=${tls} />`)}
          <//>`}
        ${data.links && html`<${Links} links=${data.links} />`}
        ${data.findings.length > 0 && html`<div class="section-head"><h2>Findings</h2>${data.alarms.some(({ fence }) => !fence) && disarm}</div>`}
        <${Findings} findings=${data.findings} />
        ${!data.behind_proxy && html`<h2>Last hour</h2><${Charts} /><${Checks} />`}`}
    </div>`;
}

// The view "Users": two matrices with the roles as columns. One has the users as rows, the other the key ranges.

import { html } from "./preact.js";
import { useCall } from "./api.js";
import { Badge, Command, Empty, Header, Icon, Notice, Pending } from "./ui.js";

const ACCESS = { read: ["", "Read"], write: ["warn", "Write"], readwrite: ["accent", "Read, write"] };
const EVERYTHING = { kind: "prefix", key: "" };

const rangeId = ({ kind, key, end }) => JSON.stringify([key, kind, kind === "range" && end]);

/** True if `granted` is `range`, or a prefix that contains it. Other overlaps have their own rows. */
function covers(granted, range) {
  if (granted.kind !== "prefix") return rangeId(granted) === rangeId(range);
  return !granted.key || (["key", "prefix"].includes(range.kind) && range.key.startsWith(granted.key));
}

function rangeName({ kind, key, end }) {
  if (kind === "prefix" && !key) return "All keys";
  const detail = { key: "this key", prefix: "prefix", from: "and all later keys", range: `up to ${end}` }[kind];
  return html`<span class="mono">${key}</span> <span class="muted">${detail}</span>`;
}

/** `rows` is a list of `{name, cell}`, where `cell(role)` returns the content for a role, if any. */
function Matrix({ title, corner, roles, rows }) {
  const none = html`<span class="none" role="img" aria-label="no" />`;
  return html`
    <h2>${title}</h2>
    <div class="table matrix" role="group" aria-label=${title} tabindex="0">
      <table>
        <thead><tr><th scope="col">${corner}</th>${roles.map(({ name }) => html`<th scope="col">${name}</th>`)}</tr></thead>
        <tbody>${rows.map(({ name, cell }) => html`
          <tr><th scope="row">${name}</th>${roles.map((role) => html`<td>${cell(role) || none}</td>`)}</tr>`)}
        </tbody>
      </table>
    </div>`;
}

function Matrices({ access: { users, roles: defined } }) {
  // The role root has full access, even if it is not defined or has no permissions.
  const root = { name: "root", permissions: [{ ...EVERYTHING, type: "readwrite" }] };
  const roles = [root, ...defined.filter(({ name }) => name !== "root")];
  const ranges = new Map(roles.flatMap((role) => role.permissions).map((range) => [rangeId(range), range]));
  const userRows = users.map((user) => ({
    name: user.name,
    cell: (role) => user.roles.includes(role.name) && html`<span class="yes" role="img" aria-label="yes"><${Icon} name="check" /></span>`,
  }));
  const rangeRows = [...ranges.keys()].sort().map((id) => ({
    name: rangeName(ranges.get(id)),
    cell(role) {
      const types = new Set(role.permissions.filter((granted) => covers(granted, ranges.get(id))).map(({ type }) => type));
      const [tone, text] = ACCESS[types.size > 1 ? "readwrite" : [...types][0]] ?? [];
      return text && html`<${Badge} tone=${tone}>${text}<//>`;
    },
  }));
  return html`
    <${Matrix} title="Roles of each user" corner="User" roles=${roles} rows=${userRows} />
    <${Matrix} title="Permissions of each role" corner="Keys" roles=${roles} rows=${rangeRows} />
    <p class="muted">A permission for a prefix also appears in the rows below that prefix.</p>`;
}

export function Users() {
  const { data, error } = useCall("access", {});
  const empty = data && !data.users.length && !data.roles.length;
  return html`
    <${Header} title="Users">${data?.enabled && html`<${Badge} tone="good">Authentication is on<//>`}<//>
    <div class="content stack">
      <${Pending} error=${error} ready=${data} />
      ${data && !data.enabled && html`
        <${Notice} tone="warn" title="Authentication is off">
          <p>Every client that can connect has full access. Add the user root, and then run <${Command} text="kv auth enable" />.</p>
        <//>`}
      ${data?.truncated && html`<${Notice}><p>There are more users or roles than fit here. <${Command} text="kv user list" /> prints all.</p><//>`}
      ${empty && html`<${Empty} icon="users" title="No users or roles">Add the first user with <${Command} text="kv user add root" />.<//>`}
      ${data && !empty && html`<${Matrices} access=${data} />`}
    </div>`;
}

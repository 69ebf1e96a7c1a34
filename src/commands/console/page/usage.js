// The view "Usage": which folders and keys fill the store.

import { html } from "./preact.js";
import { usePages, usePrefix } from "./api.js";
import { bytes, clip, count, number, percent } from "./format.js";
import { link, route, separator } from "./state.js";
import { Breadcrumbs, Command, Empty, Facts, Header, Icon, Meter, More, Pending, Table, keyLink } from "./ui.js";

/** Smaller items are summed in one row. */
const MAX_ROWS = 50;
/** The number of items kept while the pages arrive. It bounds the memory for a folder with millions of keys. */
const MAX_ITEMS = 5000;

/** Adds up items with the same key, and sorts them by size. Those beyond `limit` go into a last item without a key. */
export function total(items, limit) {
  const add = (a, b) => ({ ...a, count: a.count + b.count, bytes: a.bytes + b.bytes, writes: a.writes + b.writes });
  const sums = new Map();
  for (const item of items.filter(({ key }) => key != null)) {
    const id = `${item.folder}${item.key}`;
    sums.set(id, sums.has(id) ? add(sums.get(id), item) : item);
  }
  const sorted = [...sums.values()].sort((a, b) => b.bytes - a.bytes);
  const rest = [...items.filter(({ key }) => key == null), ...sorted.slice(limit)];
  return [...sorted.slice(0, limit), ...(rest.length ? [{ ...rest.reduce(add), key: null }] : [])];
}

function Row({ item, share }) {
  const href = item.key != null && (item.folder ? link("usage", { prefix: item.key }) : keyLink(item.key));
  return html`
    <tr>
      <th scope="row">${href
        ? html`<a class="item" data-row href=${href}>
            <${Icon} name=${item.folder ? "folder" : "file"} /><span class="mono name">${clip(item.name || item.key)}</span></a>`
        : html`<span class="muted">Everything else</span>`}</th>
      <td class="share"><div><${Meter} share=${share} /><span>${percent(share)}</span></div></td>
      <td class="figure">${bytes(item.bytes)}</td>
      <td class="figure muted">${number(item.count)}</td>
      <td class="figure muted">${number(item.writes)}</td>
    </tr>`;
}

function Sizes({ prefix, member }) {
  const merge = (items) => total(items, MAX_ITEMS);
  const pages = usePages("usage", { prefix, separator: separator() }, { batch: Infinity, merge });
  const sum = (field) => pages.items.reduce((result, item) => result + item[field], 0);
  const size = sum("bytes");
  const figure = (text, detail) => html`${text}<small>${detail}</small>`;
  const left = `${count(pages.last?.remaining, "key")} not counted yet`;
  return html`
    ${pages.last && html`
      <${Facts} kind="tiles" items=${{
        "This folder": figure(bytes(size), pages.complete ? `in ${count(sum("count"), "key")}` : left),
        "Whole database": member && figure(bytes(member.db_size_in_use), "in use, with old versions"),
        "On disk": member && figure(bytes(member.db_size), member.quota ? `of a quota of ${bytes(member.quota)}` : `on ${member.name}`),
      }} />`}
    <div class="section-head">
      <${Breadcrumbs} view="usage" prefix=${prefix} /><span class="spacer" />
      <${More} pages=${pages} label="Count the rest" progress="Counting…" />
      <a href=${link("keys", { prefix })}>Browse these keys</a>
    </div>
    <${Pending} error=${pages.error} ready=${pages.last} />
    ${pages.items.length > 0 && html`
      <${Table} label="Sizes" kind="sizes" headings=${["Name", "Share", ">Size", ">Keys", ">Writes"]}>
        ${total(pages.items, MAX_ROWS).map((item) => html`<${Row} item=${item} share=${item.bytes / size} />`)}
      <//>
      <p class="muted">
        Sizes count keys and their current values. Each write also keeps an old version until the next compaction: <${Command} text="kv du" /> lists
        their sizes.
      </p>`}
    ${pages.complete && !pages.items.length && html`<${Empty} icon="usage" title="No keys">This folder takes no space.<//>`}`;
}

export function Usage({ cluster }) {
  const prefix = usePrefix(route.use().params.prefix, separator());
  const members = cluster.data?.members.filter(({ db_size }) => db_size != null) ?? [];
  const member = members.find(({ role }) => role === "leader") ?? members[0];
  return html`
    <${Header} title="Usage" />
    <div class="content stack">${prefix == null ? html`<${Pending} />` : html`<${Sizes} prefix=${prefix} member=${member} />`}</div>`;
}

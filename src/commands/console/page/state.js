// State that several views share: the route in the URL's fragment, the session, and the user's preferences.

import { useLayoutEffect, useState } from "./preact.js";
import { escapeKey } from "./format.js";

/** Creates a shared value. A component that calls `use()` renders again when the value changes. */
export function store(value) {
  const listeners = new Set();
  return {
    get: () => value,
    set(next) {
      value = next;
      for (const listener of listeners) listener({});
    },
    use() {
      const [, render] = useState();
      useLayoutEffect(() => {
        listeners.add(render);
        return () => listeners.delete(render);
      }, []);
      return value;
    },
  };
}

/** Creates a shared value that the browser keeps, and that all tabs have in common. */
function preference(name, initial) {
  const read = () => JSON.parse(localStorage.getItem(name)) ?? initial;
  const shared = store(read());
  addEventListener("storage", (event) => event.key === name && shared.set(read()));
  return {
    ...shared,
    set(next) {
      localStorage.setItem(name, JSON.stringify(next));
      shared.set(next);
    },
  };
}

export const theme = preference("kv.theme", null);
/** Each bookmark is `{key}` or `{prefix}`. */
export const bookmarks = preference("kv.bookmarks", []);
/** The token that `kv console` prints in its URL. */
export const consoleToken = preference("kv.token", null);

/** The response of the call `session`: which server this is, and what the user may do. */
export const session = store(null);
/** True after the server has rejected the token. */
export const rejected = store(false);
/** The dialog that is open, as a virtual DOM node. */
export const dialog = store(null);
/** The confirmation of the last action: `{text, undo}`. */
export const toast = store(null);
/** True while an editor has text that is not saved. */
export const unsaved = store(false);

function readRoute() {
  const [, view, query] = location.hash.match(/^#\/(\w+)\??(.*)$/) ?? [];
  // A link must not be able to make one key look like another.
  const params = [...new URLSearchParams(query)].map(([name, value]) => [name, escapeKey(value)]);
  return { view: view ?? "keys", params: Object.fromEntries(params) };
}

export const route = store(readRoute());

addEventListener("hashchange", (event) => {
  if (unsaved.get() && !confirm("Discard your unsaved changes?")) return history.pushState(null, "", event.oldURL);
  dialog.set(null);
  route.set(readRoute());
});
addEventListener("beforeunload", (event) => unsaved.get() && event.preventDefault());

export const separator = () => route.get().params.separator ?? "/";

/** Returns the link to a view. It keeps the separator, and omits parameters that are null or undefined. */
export function link(view, params = {}) {
  const all = Object.entries({ separator: route.get().params.separator, ...params });
  const query = new URLSearchParams(all.filter(([, value]) => value != null)).toString().replaceAll("%2F", "/");
  return `#/${view}${query && "?"}${query}`;
}

export const go = (view, params) => location.assign(link(view, params));

/** Changes some parameters of the current view. */
export const setParams = (params) => go(route.get().view, { ...route.get().params, ...params });

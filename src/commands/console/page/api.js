// Calls to the console's server, and hooks that load their results into a component.

import { useEffect, useMemo, useRef, useState } from "./preact.js";
import { consoleToken, rejected, session, store } from "./state.js";

/** A read that fails with one of these codes is retried, because the cause usually passes. */
const TEMPORARY = ["offline", "unavailable", "busy"];
const RETRY_MS = 2000;
/** The pause before each request for changes. It limits a busy prefix to two updates per second. */
const FOLLOW_PAUSE_MS = 500;

const failure = (code, message) => Object.assign(new Error(message), { code });
export const isTemporary = (error) => TEMPORARY.includes(error?.code);

/** Sends one call. Throws an error with the server's `code` and `message`. */
async function send(name, request, token, signal) {
  const headers = { "Content-Type": "application/json", ...(token && { Authorization: `Bearer ${token}` }) };
  let response, body;
  try {
    response = await fetch(`api/${name}`, { method: "POST", headers, body: JSON.stringify(request), signal });
    body = await response.json();
  } catch {
    if (response && !response.ok) throw failure("failed", `The server answered with HTTP status ${response.status}.`);
    throw failure("offline", `There is no response from ${location.host}. Check that it is still running.`);
  }
  if (response.ok) return body;
  const { code = "failed", message = `HTTP status ${response.status}` } = body.error ?? {};
  throw failure(code, message);
}

/** Sends a call with the console's token. If the server rejects it, the page asks for a new one. */
export async function call(name, request = {}, signal = undefined) {
  try {
    return await send(name, request, consoleToken.get(), signal);
  } catch (error) {
    if (error.code === "token") rejected.set(true);
    throw error;
  }
}

/**
 * Removes the token of `kv console` from the URL, so that a shared link does not contain it. Stores it only if the
 * server accepts it: otherwise any link could replace the token that works.
 */
export async function adoptToken() {
  const token = location.hash.match(/^#token=(\w+)$/)?.[1];
  if (!token) return;
  history.replaceState(null, "", "#/keys");
  // `kv console` checks the token before it finds out that the cluster is unavailable, or needs a user.
  const accepted = await send("session", {}, token).then(() => true, ({ code }) => ["unavailable", "login"].includes(code));
  if (accepted) consoleToken.set(token);
}

const reloads = store(0);

/** Loads everything on the page again. */
export const reload = () => reloads.set(reloads.get() + 1);

/** Waits for `ms`, and then until the tab is visible: a hidden tab puts no load on the cluster. */
async function pause(ms) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  if (document.hidden) await new Promise((resolve) => addEventListener("visibilitychange", resolve, { once: true }));
}

/** Runs `task(signal)`, and aborts it when the component is removed or one of the `inputs` changes. */
function useTask(task, inputs) {
  useEffect(() => {
    const controller = new AbortController();
    task(controller.signal);
    return () => controller.abort();
  }, inputs);
}

/** Returns an object that belongs to one `identity`, and a function that changes it and renders the component. */
function useResult(identity, initial) {
  const result = useMemo(() => initial, [identity]);
  const [, render] = useState();
  return [result, (fields) => render({ ...Object.assign(result, fields) })];
}

/**
 * Runs `load(signal)` and returns `{data, error}`. With `pollMs`, it repeats. The data stays during a reload and
 * after an error, but never outlives its `identity`.
 */
export function useLoad(load, identity, pollMs) {
  const [result, update] = useResult(identity, {});
  useTask(async (signal) => {
    while (!signal.aborted) {
      const outcome = await load(signal).then((data) => ({ data, error: null }), (error) => ({ error }));
      if (signal.aborted) return;
      update(outcome);
      const wait = isTemporary(outcome.error) ? RETRY_MS : pollMs;
      if (!wait) return;
      await pause(wait);
    }
  }, [identity, pollMs, reloads.use()]);
  return result;
}

export function useCall(name, request, pollMs) {
  return useLoad((signal) => call(name, request, signal), JSON.stringify([name, request]), pollMs);
}

/**
 * Loads pages until the lists in their `field` have `batch` items in total. `more()` loads the next batch, and
 * `stop()` interrupts it. Returns the items, and the `first` and `last` response. `merge` can combine the items,
 * and `size` can count them differently.
 */
export function usePages(name, request, { field = "items", batch, merge = (items) => items, size = (items) => items.length }) {
  const identity = JSON.stringify([name, request]);
  const [result, update] = useResult(identity, { items: [], loading: true });
  const running = useRef();

  async function load(pages) {
    running.current?.abort();
    const { signal } = (running.current = new AbortController());
    const wanted = size(pages.items) + batch;
    update({ loading: true });
    while (!signal.aborted) {
      try {
        const last = await call(name, { ...request, cursor: pages.last?.cursor }, signal);
        if (signal.aborted) return;
        pages = { items: merge([...pages.items, ...last[field]]), first: pages.first ?? last, last };
        update({ ...pages, error: null, loading: last.cursor != null && size(pages.items) < wanted });
        if (!result.loading) return;
      } catch (error) {
        if (signal.aborted) return;
        update({ error, loading: isTemporary(error) });
        if (!result.loading) return;
        await pause(RETRY_MS);
      }
    }
  }

  useEffect(() => {
    load({ items: [] });
    return () => running.current.abort();
  }, [identity, reloads.use()]);

  const stop = () => {
    running.current.abort();
    update({ loading: false });
  };
  return { ...result, complete: Boolean(result.last) && result.last.cursor == null, more: () => load(result), stop };
}

/** Follows `prefix` after revision `after`, and passes each response with commits to `receive`. Returns the error. */
export function useFollow(prefix, after, receive) {
  const [result, update] = useResult(JSON.stringify([prefix, after]), {});
  const receiver = useRef();
  receiver.current = receive;
  useTask(async (signal) => {
    for (let position = after; position != null && !signal.aborted; ) {
      await pause(FOLLOW_PAUSE_MS);
      try {
        const response = await call("changes", { prefix, after: position }, signal);
        if (signal.aborted) return;
        position = response.after;
        update({ error: null });
        if (response.commits.length) receiver.current(response);
      } catch (error) {
        if (signal.aborted) return;
        update({ error });
        if (!isTemporary(error)) return;
        await pause(RETRY_MS);
      }
    }
  }, [prefix, after, reloads.use()]);
  return result.error;
}

/** Wraps an action that the user starts. It is never retried: a write that timed out may have been applied. */
export function useAction(action) {
  const [state, setState] = useState({});
  async function run(...args) {
    if (state.busy) return;
    setState({ busy: true });
    setState(await action(...args).then((data) => ({ data }), (error) => ({ error })));
  }
  return { ...state, run };
}

/**
 * Returns the prefix that a view shows: `chosen` if the URL has one. Otherwise it is the first prefix that the user
 * can read, or the folder that contains all keys. Returns undefined while that is unknown.
 */
export function usePrefix(chosen, separator) {
  const { root, prefixes } = session.get();
  const start = chosen ?? (root || prefixes.includes("") ? undefined : prefixes[0]);
  const { data, error } = useLoad(async (signal) => {
    if (start != null) return start;
    const { items, cursor } = await call("tree", { prefix: "", separator, limit: 2 }, signal);
    return items.length === 1 && items[0].folder && cursor == null ? items[0].key : "";
  }, JSON.stringify([start, separator]));
  return start ?? data ?? (error && "");
}

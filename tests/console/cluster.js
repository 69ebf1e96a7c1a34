// Starts clusters of kv or etcd and their consoles. The tests read and write data through etcd's JSON gateway, so that
// a bug in the console cannot hide itself.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

export const KV = process.env.KV;
export const TIMEOUT_MS = 30000;
export const PASSWORD = "secret";

const scratch = mkdtempSync(join(tmpdir(), "kv-console-"));
const children = new Set();

process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
  rmSync(scratch, { recursive: true, force: true, maxRetries: 5 });
});
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

function start([program, ...args]) {
  const child = spawn(program, args, { stdio: ["ignore", "pipe", "pipe"] });
  child.log = "";
  child.stderr.on("data", (data) => (child.log = (child.log + data).slice(-4000)));
  children.add(child);
  child.on("exit", () => children.delete(child));
  return child;
}

export async function kill(child) {
  if (children.has(child) && child.kill("SIGKILL")) await once(child, "exit");
}

/** Repeats `check` until it no longer throws, and returns its result. */
export async function eventually(check) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await setTimeout(50)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

async function listen(server, port = 0) {
  await once(server.listen(port, "127.0.0.1"), "listening");
  return server.address().port;
}

/** Counts up, so that two members never get the same port before the first one listens on it. */
let nextPort = 10000 + Math.floor(Math.random() * 20000);

/** Returns a free port below Linux's range for outgoing connections, so that it stays free while a member is down. */
async function freePort() {
  const server = createServer();
  const port = await listen(server, nextPort++).catch(() => null);
  server.close();
  return port ?? freePort();
}

/** Forwards connections to `target`. While it is `cut`, it closes them instead. */
async function relay(target) {
  const sockets = new Set();
  let cut = false;
  const server = createServer({ noDelay: true }, (client) => {
    if (cut) return client.destroy();
    const upstream = connect({ port: target, host: "127.0.0.1", noDelay: true });
    for (const [from, to] of [[client, upstream], [upstream, client]]) {
      sockets.add(from);
      from.on("error", () => {}).on("close", () => sockets.delete(from) && to.destroy()).pipe(to);
    }
  }).unref();
  return {
    port: await listen(server),
    cut(value) {
      cut = value;
      for (const socket of cut ? sockets : []) socket.destroy();
    },
  };
}

const url = (port) => `http://127.0.0.1:${port}`;
const base64 = (data) => Buffer.from(data).toString("base64");

function prefixRange(prefix) {
  const end = Buffer.from(prefix);
  end[end.length - 1]++;
  return { key: base64(prefix), range_end: base64(end) };
}

export class Cluster {
  /** `command` starts a server. The other members reach each member through a relay that a test can cut. */
  static async start(command, size) {
    const cluster = Object.assign(new Cluster(), { members: [], tools: [] });
    const dir = mkdtempSync(join(scratch, "cluster-"));
    for (let index = 1; index <= size; index++) {
      const peerPort = await freePort();
      cluster.members.push({ name: `infra${index}`, url: url(await freePort()), peerPort, relay: await relay(peerPort) });
    }
    const initial = cluster.members.map(({ name, relay }) => `${name}=${url(relay.port)}`);
    for (const member of cluster.members) {
      member.start = () => (member.process = start([
        ...command, `--name=${member.name}`, `--data-dir=${join(dir, member.name)}`, "--bcrypt-cost=4",
        `--listen-client-urls=${member.url}`, `--advertise-client-urls=${member.url}`, `--initial-cluster=${initial}`,
        `--listen-peer-urls=${url(member.peerPort)}`, `--initial-advertise-peer-urls=${url(member.relay.port)}`,
      ]));
      member.start();
    }
    await cluster.ready();
    return cluster;
  }

  async ready() {
    for (const member of this.members) {
      await eventually(() => this.call("kv/range", { key: base64("ready") }, { member })).catch((cause) => {
        throw new Error(`${member.name} does not serve requests:\n${member.process.log}`, { cause });
      });
    }
  }

  stop() {
    return Promise.all([...this.tools, ...this.members.map((member) => member.process)].map(kill));
  }

  /** Starts `kv console`. Returns its process, with the `url` that it printed. */
  console(...flags) {
    return this.consoleAt(this.members.map(({ url }) => url), ...flags);
  }

  async consoleAt(endpoints, ...flags) {
    const child = start([KV, "console", "--port=0", `--endpoints=${endpoints}`, ...flags]);
    this.tools.push(child);
    for await (const line of createInterface(child.stdout)) return Object.assign(child, { url: line.match(/http\S+/)[0] });
    throw new Error(`kv console printed no URL:\n${child.log}`);
  }

  /** Starts `kv proxy`, and returns its port. */
  async proxy() {
    const port = await freePort();
    this.tools.push(start([KV, "proxy", `--listen-addr=127.0.0.1:${port}`, `--endpoints=${this.members.map(({ url }) => url)}`]));
    await eventually(() => this.call("kv/range", { key: base64("ready") }, { member: { url: url(port) } }));
    return port;
  }

  async call(path, request = {}, { member = this.members.find(({ process }) => children.has(process)), user } = {}) {
    const name = user ?? (this.authenticates && path !== "auth/authenticate" && "root");
    const login = name && (await this.call("auth/authenticate", { name, password: PASSWORD }, { member }));
    const response = await fetch(`${member?.url}/v3/${path}`, {
      method: "POST",
      body: JSON.stringify(request),
      headers: login ? { Authorization: login.token } : {},
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    if (!response.ok) throw new Error(`${path}: ${await response.text()}`);
    return response.json();
  }

  /** Returns the revision of the write. */
  async put(key, value, { lease, ...options } = {}) {
    return Number((await this.call("kv/put", { key: base64(key), value: base64(value), lease }, options)).header.revision);
  }

  /** Writes `count` keys in transactions of at most 128, which is etcd's limit. `entry(index)` returns `[key, value]`. */
  async fill(count, entry, options) {
    for (let first = 0; first < count; first += 128) {
      const entries = Array.from({ length: Math.min(128, count - first) }, (_, index) => entry(first + index));
      const success = entries.map(([key, value]) => ({ request_put: { key: base64(key), value: base64(value) } }));
      await this.call("kv/txn", { success }, options);
    }
  }

  /** Returns the value as a buffer, or null if the key does not exist. */
  async get(key) {
    const { kvs } = await this.call("kv/range", { key: base64(key) });
    return kvs ? Buffer.from(kvs[0].value ?? "", "base64") : null;
  }

  async text(key) {
    return (await this.get(key))?.toString() ?? null;
  }

  async count(prefix) {
    return Number((await this.call("kv/range", { ...prefixRange(prefix), count_only: true })).count ?? 0);
  }

  deletePrefix(prefix, options) {
    return this.call("kv/deleterange", prefixRange(prefix), options);
  }

  /** Returns the `leader` and the `followers`, once the members agree that there is a leader. */
  roles() {
    return eventually(async () => {
      const { leader: id } = await this.call("maintenance/status");
      const { name } = (await this.call("cluster/member/list")).members.find(({ ID }) => ID === id);
      const leader = this.members.find((member) => member.name === name);
      return { id, leader, followers: this.members.filter((member) => member !== leader) };
    });
  }

  /** Adds a user with one role. Its `permissions` map each prefix to READ, WRITE or READWRITE. */
  async addUser(name, role, permissions = {}) {
    await this.call("auth/user/add", { name, password: PASSWORD });
    await this.call("auth/role/add", { name: role });
    await this.call("auth/user/grant", { user: name, role });
    for (const [prefix, permType] of Object.entries(permissions)) {
      await this.call("auth/role/grant", { name: role, perm: { permType, ...prefixRange(prefix) } });
    }
  }

  async enableAuthentication() {
    await this.addUser("root", "root");
    await this.call("auth/enable");
    this.authenticates = true;
  }
}

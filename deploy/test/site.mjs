// A site for tests: three real nodes behind nginx or HAProxy, which runs the configuration of deploy/.
//
// The configurations name hosts in 10.0.0.0/24. A site maps that network to a random one in 127.0.0.0/8, and changes
// nothing else but the port of HTTPS and the path of the certificate.

import { execFileSync, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { closeSync, mkdirSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import https from "node:https";
import { createRequire } from "node:module";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

export const ROOT = join(import.meta.dirname, "../..");
const BINARY = process.env.MULTIBEAM ?? join(ROOT, "target/debug/multibeam");

/** Only ends a test that hangs. */
const WAIT_MS_MAX = 60_000;

/** Loads a development dependency of the JavaScript SDK. */
export const load = createRequire(join(ROOT, "clients/js/"));

/** Waits until `condition` returns a true value without throwing, and returns that value. */
export async function until(what, condition) {
  let cause;
  for (const deadline = Date.now() + WAIT_MS_MAX; Date.now() < deadline; await sleep(50)) {
    try {
      const value = await condition();
      if (value) return value;
    } catch (error) {
      cause = error;
    }
  }
  throw new Error(`timed out waiting until ${what}`, { cause });
}

export class Site {
  static HOST = "app.example.org";
  static PORT = 8443;
  static ORIGIN = `https://${Site.HOST}:${Site.PORT}`;

  #network = `127.${randomInt(1, 255)}.${randomInt(1, 255)}.`;
  #processes = new Set();
  #config;
  #monitorToken;

  proxyAddress = `${this.#network}5`;
  applicationAddress = `${this.#network}20`;
  nodes = [1, 2, 3].map((number) => ({ name: `node-${number}`, address: this.#network + (10 + number) }));

  /** The folder is emptied, and then gets the configurations, data and logs. */
  constructor(folder) {
    rmSync(folder, { recursive: true, force: true });
    mkdirSync(folder, { recursive: true });
    this.folder = folder;
    this.keyFile = join(folder, "token.key");
    this.certificateFile = join(folder, "site.pem");
    this.#monitorToken = this.token("operator", "--manage", "admin");
    const request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc".split(" ");
    const names = [
      "-subj",
      `/CN=${Site.HOST}`,
      "-addext",
      `subjectAltName=DNS:${Site.HOST},IP:${this.proxyAddress}`,
      "-addext",
      "basicConstraints=CA:FALSE",
    ];
    const pem = execFileSync("openssl", [...request, ...names, "-keyout", "-"], { stdio: "pipe" });
    writeFileSync(this.certificateFile, pem);
    // A test that crashes must not leave servers running.
    process.on("exit", () => {
      this.nodes.forEach((node) => node.process?.kill("SIGKILL"));
      this.#processes.forEach((child) => child.kill());
    });
    for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1));
  }

  /** Starts and bootstraps the nodes with a configuration file, and then "nginx" or "haproxy". */
  async start(proxy, config) {
    this.#config = config;
    this.nodes.forEach((node) => this.startNode(node));
    const bootstrap = { method: "POST", headers: { "content-type": "application/json" } };
    await until("the bootstrap succeeds", () => this.admin(this.nodes[0], "/cluster/bootstrap", bootstrap));
    await this.waitUntilReady();
    if (proxy === "nginx") this.#startNginx();
    else this.run("haproxy", "haproxy", ["-db", "-f", this.#localCopy("haproxy.cfg")]);
    await until("the proxy answers", async () => (await this.request("/push/v1/openapi.json")).status === 200);
  }

  startNode(node) {
    const settings = {
      listen: `${node.address}:7400`,
      admin: `${node.address}:7480`,
      api: `${node.address}:7481`,
      shards: 2,
      data_dir: join(this.folder, node.name),
      // Connections to any loopback address come from this one.
      trusted_proxies: "127.0.0.1",
      admin_proxies: "127.0.0.1",
      "auth.keys": this.keyFile,
      "websocket.origins": Site.ORIGIN,
      "cluster.listen": `${node.address}:7401`,
      "cluster.initial_voters": this.nodes.map(({ address }) => `${address}:7401`).join(),
    };
    const options = Object.entries(settings).flatMap(([key, value]) => ["--set", `${key}=${value}`]);
    node.process = this.run(node.name, BINARY, ["serve", "--config", this.#config, ...options]);
  }

  /** Drains and stops a node, starts it again, and waits until all are ready. */
  async restart(node) {
    await this.end(node.process);
    this.startNode(node);
    await this.waitUntilReady();
  }

  async waitUntilReady() {
    for (const node of this.nodes) await until(`${node.name} is ready`, () => this.admin(node, "/readyz"));
  }

  /** Starts a process that ends with the site, and writes its output to NAME.log. */
  run(name, program, args, options = {}) {
    const log = openSync(join(this.folder, `${name}.log`), "a");
    const child = spawn(program, args, { stdio: ["ignore", log, log], ...options });
    closeSync(log);
    this.#processes.add(child);
    child.on("exit", () => this.#processes.delete(child));
    return child;
  }

  async end(child, signal = "SIGTERM") {
    if (this.#processes.has(child) && child.kill(signal)) await once(child, "exit");
  }

  async stop() {
    // The nodes have nowhere to drain to. nginx needs SIGTERM to end its workers.
    await Promise.all(this.nodes.map((node) => this.end(node.process, "SIGKILL")));
    await Promise.all([...this.#processes].map((child) => this.end(child)));
  }

  /** Signs a token; the options are those of `multibeam token`. */
  token(subject, ...options) {
    const args = ["token", subject, "--key", this.keyFile, ...options];
    return execFileSync(BINARY, args, { encoding: "utf8", stdio: "pipe" }).trim();
  }

  /** Asks the admin server of a node directly, and returns the body of a successful response. */
  async admin(node, path, { method, headers } = {}) {
    headers = { authorization: `Bearer ${this.#monitorToken}`, connection: "close", ...headers };
    const response = await fetch(`http://${node.address}:7480${path}`, { method, headers });
    const body = await response.text();
    if (!response.ok) throw new Error(`${node.name} answered ${path} with ${response.status}: ${body}`);
    return body;
  }

  /** The sum of all series of a metric at one node. */
  async metric(node, name) {
    const series = (await this.admin(node, "/metrics")).matchAll(new RegExp(`^${name}(?:{.*})? (.+)$`, "gm"));
    return [...series].reduce((sum, [, value]) => sum + Number(value), 0);
  }

  /** Options of `https.request` for a client of the proxy. */
  get tls() {
    return { ca: readFileSync(this.certificateFile), servername: Site.HOST, agent: false };
  }

  /** Sends a request to the proxy, and returns the response as a stream. */
  async open(path, { token, body, headers, ...options } = {}) {
    headers = { host: `${Site.HOST}:${Site.PORT}`, ...(token && { authorization: `Bearer ${token}` }), ...headers };
    const target = { host: this.proxyAddress, port: Site.PORT, path, method: body ? "POST" : "GET" };
    const [response] = await once(https.request({ ...target, ...this.tls, headers, ...options }).end(body), "response");
    return response.setEncoding("utf8");
  }

  async request(path, options) {
    const response = await this.open(path, options);
    return { status: response.statusCode, headers: response.headers, body: await text(response) };
  }

  #startNginx() {
    const main = join(this.folder, "main.conf");
    const folders = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((use) => `${use}_temp_path ${use};`);
    const http = `access_log access.log; ${folders.join(" ")} include ${this.#localCopy("nginx.conf")};`;
    // Workers of root would change to a user who may not be able to read the folder.
    const user = process.getuid() === 0 ? "user root;" : "";
    writeFileSync(main, `${user} daemon off; pid nginx.pid; worker_processes 2; events {} http { ${http} }`);
    this.run("nginx", "nginx", ["-p", this.folder, "-c", main, "-e", "stderr"]);
  }

  #localCopy(name) {
    const local = readFileSync(join(ROOT, "deploy", name), "utf8")
      .replaceAll("10.0.0.", this.#network)
      .replaceAll(":443 ", `:${Site.PORT} `)
      .replaceAll(`/etc/ssl/private/${Site.HOST}.pem`, this.certificateFile);
    writeFileSync(join(this.folder, name), local);
    return join(this.folder, name);
  }
}

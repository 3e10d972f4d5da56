// MQTT.js against a real node: all transports, versions and ways to authenticate, and the exchange with other protocols.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { appendFileSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { json } from "node:stream/consumers";
import { after, before, describe, it } from "node:test";
import { ROOT, load, until } from "../../deploy/test/site.mjs";

const mqtt = load("mqtt");
const BINARY = resolve(process.env.MULTIBEAM ?? join(ROOT, "target/debug/multibeam"));
const RIGHTS = { publish: ["test.>"], subscribe: ["test.>", "$group.*", "$presence.>"] };

const CONFIG = `
presence = ["test.room"]

[websocket]
origins = ["https://app.example.org"]

[tls]
certificate = "node.pem"
key = "node.key"
client_ca = "authority.pem"
allow_tls12 = true
required = false

[auth]
keys = ["secret.key"]
url = "http://127.0.0.1:8000/login"
authenticated = "publish test.\${sub}, subscribe test.\${sub}"

[[class]]
pattern = "test.short"
retain_messages = 2
burst_seconds = 0
`;

describe("MQTT.js", { timeout: 240_000 }, () => {
  const folder = mkdtempSync(join(tmpdir(), "multibeam-mqtt-"));
  const run = (program, ...words) =>
    execFileSync(program, words, { cwd: folder, encoding: "utf8", stdio: "pipe" }).trim();
  const openssl = (line) => run("openssl", ...line.split(" "));
  const read = (name) => readFileSync(join(folder, name));
  const [clients, logins] = [[], []];
  let node, token;

  const backend = createServer(async (request, response) => {
    const login = await json(request);
    logins.push(login);
    if (login.password === "secret" || login.cookie === "session=7")
      response.end(JSON.stringify({ sub: "ann", ...RIGHTS }));
    else response.writeHead(login.password === "broken" ? 500 : 401).end();
  });

  /** Connects, and collects the messages of the client in its property `received`. */
  function connect(options = {}, scheme = "mqtt") {
    const defaults = { protocolVersion: 5, username: "any", password: token, ca: read("node.pem"), reconnectPeriod: 0 };
    const client = Object.assign(mqtt.connect(`${scheme}://localhost:7400`, { ...defaults, ...options }), {
      received: [],
    });
    clients.push(client);
    client.on("message", (_, payload, packet) => client.received.push({ ...packet, text: `${payload}` }));
    return new Promise((resolve, reject) => {
      client.on("connect", () => resolve(client)).on("error", reject);
      client.on("close", () => reject(new Error("closed without CONNACK")));
    });
  }

  const received = (client, count) =>
    until(`${count} messages`, () => client.received.length >= count && client.received);

  async function api(path, options = {}) {
    const headers = { authorization: `Bearer ${token}`, ...options.headers };
    return (await fetch(`http://127.0.0.1:7480/v1/${path}`, { ...options, headers })).json();
  }

  async function echo(client, topic, qos = 1) {
    await client.subscribeAsync(topic, { qos });
    const count = client.received.length + 1;
    await client.publishAsync(topic, "echo", { qos });
    assert.equal((await received(client, count)).at(-1).qos, qos);
  }

  before(async () => {
    const certify = (name, subject, options) => {
      const key = `-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ${name}.key -out ${name}.pem`;
      openssl(`req -x509 ${key} -subj /O=${name}/CN=${subject} ${options}`);
    };
    const leaf = "-addext basicConstraints=CA:FALSE";
    certify("node", "localhost", `${leaf} -addext subjectAltName=DNS:localhost`);
    certify("stranger", "oven", leaf);
    certify("authority", "devices", "-addext basicConstraints=CA:TRUE");
    for (const name of ["device", "lost", "stolen"])
      certify(name, "oven", `${leaf} -CA authority.pem -CAkey authority.key`);
    const authority =
      "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\ndefault_crl_days=1\n";
    for (const [name, text] of Object.entries({ "ca.cnf": authority, index: "", number: "01" }))
      writeFileSync(join(folder, name), text);
    for (const name of ["lost", "stolen"]) {
      const ca = "ca -config ca.cnf -cert authority.pem -keyfile authority.key";
      openssl(`${ca} -revoke ${name}.pem`);
      appendFileSync(join(folder, "authority.pem"), `${openssl(`${ca} -gencrl`)}\n`);
    }
    const rights = Object.entries(RIGHTS).flatMap(([right, filters]) =>
      filters.flatMap((filter) => [`--${right}`, filter]),
    );
    token = run(BINARY, "token", "bob", "--key", "secret.key", ...rights);
    writeFileSync(join(folder, "node.toml"), CONFIG);
    await once(backend.listen(8000, "127.0.0.1"), "listening");
    const options = { cwd: folder, stdio: ["ignore", "ignore", "inherit"] };
    node = spawn(BINARY, ["serve", "--config", "node.toml", "--data-dir", "data", "--log-level", "error"], options);
    await until("the node is ready", async () => (await fetch("http://127.0.0.1:7480/readyz")).ok);
  });

  after(async () => {
    for (const client of clients) client.end(true);
    backend.close();
    backend.closeAllConnections();
    if (node?.kill("SIGKILL")) await once(node, "exit");
    rmSync(folder, { recursive: true });
  });

  for (const scheme of ["mqtt", "mqtts", "ws", "wss"]) {
    for (const protocolVersion of [4, 5]) {
      it(`delivers at each QoS over ${scheme} with protocol level ${protocolVersion}`, async () => {
        const client = await connect({ protocolVersion }, scheme);
        for (const qos of [0, 1, 2]) await echo(client, `test/${scheme}/${protocolVersion}/${qos}`, qos);
      });
    }
  }

  it("refuses a forged token and what a token does not allow", async () => {
    await assert.rejects(connect({ password: `${token.slice(0, -8)}AAAAAAAA` }), { code: 0x86 });
    const client = await connect();
    await assert.rejects(client.publishAsync("other", "", { qos: 1 }), { code: 0x87 });
    await assert.rejects(client.subscribeAsync("other"), ({ packet }) => packet.granted[0] === 0x87);
  });

  it("asks the back end for a password once, and fails closed", async () => {
    const login = (password) => connect({ clientId: "lathe", username: "ann", password });
    await echo(await login("secret"), "test/password");
    await login("secret");
    assert.deepEqual(logins, [{ client_id: "lathe", username: "ann", password: "secret", address: "127.0.0.1" }]);
    await assert.rejects(login("wrong"), { code: 0x86 });
    await assert.rejects(login("broken"), /closed without CONNACK/);
  });

  it("asks the back end for a cookie", async () => {
    const wsOptions = (cookie) => ({ headers: { cookie, origin: "https://app.example.org" } });
    const login = (cookie) => connect({ username: undefined, password: undefined, wsOptions: wsOptions(cookie) }, "ws");
    await echo(await login("session=7"), "test/cookie");
    await assert.rejects(login("session=8"), { code: 0x86 });
  });

  it("takes the subject from a certificate, also with TLS 1.2", async () => {
    const identity = (name) => ({
      username: undefined,
      password: undefined,
      cert: read(`${name}.pem`),
      key: read(`${name}.key`),
    });
    for (const maxVersion of ["TLSv1.3", "TLSv1.2"]) {
      const client = await connect({ ...identity("device"), maxVersion }, "mqtts");
      assert.equal(client.stream.getProtocol(), maxVersion);
      await echo(client, "test/oven");
      await assert.rejects(client.publishAsync("test/press", "", { qos: 1 }), { code: 0x87 });
      for (const name of ["stranger", "lost", "stolen"])
        await assert.rejects(connect({ ...identity(name), maxVersion }, "mqtts"));
    }
  });

  it("ignores a certificate that a browser sends for a foreign page", async () => {
    const identity = { username: undefined, password: undefined, cert: read("device.pem"), key: read("device.key") };
    const from = (origin) => connect({ ...identity, wsOptions: { headers: { origin } } }, "wss");
    await echo(await from("https://app.example.org"), "test/oven");
    await assert.rejects(from("https://evil.example.org"), { code: 0x87 });
  });

  it("keeps the sessions of two users apart", async () => {
    const bob = await connect({ clientId: "same" });
    await connect({ clientId: "same", password: "secret" });
    await echo(bob, "test/same");
  });

  it("maps properties to headers, and back", async () => {
    const client = await connect();
    await client.subscribeAsync("test/v1.0", { qos: 1 });
    await client.publishAsync("test/v1.0", "up", {
      qos: 1,
      properties: { contentType: "text/plain", userProperties: { a: "1" } },
    });
    const { events } = await api("history?topic=test.v1~2E0");
    assert.deepEqual([events[0].sender, events[0].headers], ["bob", { "content-type": "text/plain", a: "1" }]);
    const messages = [{ topic: "test.v1~2E0", text: "down", headers: { b: "2" } }];
    await api("publish", { method: "POST", body: JSON.stringify({ messages }) });
    assert.deepEqual({ ...(await received(client, 2))[1].properties.userProperties }, { b: "2" });
  });

  it("shows a subscriber in the presence of a topic", async () => {
    await (await connect()).subscribeAsync("test/room");
    await until("bob is present", async () => JSON.stringify(await api("presence?topic=test.room")).includes('"bob"'));
  });

  it("tells a session of the messages that it can no longer get", async () => {
    const session = { clientId: "away", clean: false, protocolVersion: 4 };
    const first = await connect(session);
    await first.subscribeAsync(["test/short", "$gap"], { qos: 1 });
    await first.endAsync();
    for (const body of "1234") await api("publish/test.short", { method: "POST", body });
    const [gap, ...rest] = await received(await connect(session), 3);
    assert.deepEqual([gap.topic, JSON.parse(gap.text).type, rest.map(({ text }) => text)], ["$gap", "gap", ["3", "4"]]);
  });

  it("gives each message of a shared subscription to a member", async () => {
    const members = [await connect(), await connect()];
    for (const member of members) await member.subscribeAsync("$share/workers/test/jobs/+", { qos: 1 });
    const jobs = new Set();
    await until("both members get jobs", async () => {
      jobs.add(`${jobs.size}`);
      await members[0].publishAsync(`test/jobs/${jobs.size}`, `${jobs.size - 1}`, { qos: 1 });
      return members.every((member) => member.received.length > 0);
    });
    await until(
      "all jobs have arrived",
      () => new Set(members.flatMap((it) => it.received.map(({ text }) => text))).size === jobs.size,
    );
  });
});

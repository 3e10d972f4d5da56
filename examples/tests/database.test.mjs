import assert from "node:assert/strict";
import { chmodSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after } from "node:test";
import { expectTexts, follow } from "./reader.mjs";

const data = mkdtempSync(join(tmpdir(), "multibeam-postgres-"));
chmodSync(data, 0o777);
after(() => rmSync(data, { recursive: true }));

// PostgreSQL refuses to run as root, and the root of a user namespace can't become another user.
const POSTGRES = `
as_user=()
if [ "$(id -u)" = 0 ]; then as_user=(unshare --map-user=65534 --map-group=65534); fi
"\${as_user[@]}" true || as_user=(setpriv --reuid=65534 --regid=65534 --clear-groups)
programs=$(ls -d /usr/lib/postgresql/*/bin | tail -1)
cd ${data}
"\${as_user[@]}" $programs/initdb --no-sync --auth=trust --username=postgres cluster
exec "\${as_user[@]}" $programs/postgres -D cluster -F -k ${data} -c listen_addresses=
`;

follow("docs/guide/database.md", { examples: "database" }, async (reader) => {
  reader.environment.DATABASE_URL = `postgresql://postgres@/postgres?host=${data}`;
  const postgres = reader.terminal(POSTGRES);
  await postgres.prints("ready to accept connections");
  const query = async (sql) => {
    const terminal = reader.terminal(`psql --quiet --no-align --tuples-only "$DATABASE_URL" --command "${sql}"`);
    assert.equal(await terminal.exited, 0);
    return terminal.output.trim().split("\n");
  };

  let node = await reader.startNode("multibeam serve");
  await reader.run("schema.sql");
  let relay = reader.start("relay.py");
  await reader.startWebServer("uvicorn");
  const page = await reader.open("http://127.0.0.1:8000/");
  await reader.run("insert into");
  await expectTexts(page, "li", ["Plan", "Build", "Ship"]);
  await relay.stop();
  await reader.run("update tasks");
  relay = reader.terminal(relay.script);
  await expectTexts(page, "li", ["Plan ✓", "Build"]);

  // Each statement changes another row, so no later change hides one that the page has missed.
  const writer = reader.terminal(`for n in $(seq 400); do echo "insert into tasks (title) values ('$n'); select pg_sleep(0.01);"; done |
    psql --quiet "$DATABASE_URL" >/dev/null`);
  await page.reload();
  await relay.stop("SIGKILL");
  reader.terminal(relay.script);
  await node.stop("SIGKILL");
  node = reader.terminal(node.script);
  await node.waitForUrl("http://127.0.0.1:7480/readyz");
  const second = await reader.open("http://127.0.0.1:8000/");
  assert.equal(await writer.exited, 0);
  const rows = await query("select title || case when done then ' ✓' else '' end from tasks order by id");
  assert.equal(rows.length, 402);
  for (const each of [page, second]) await expectTexts(each, "li", rows);
  await query("truncate tasks");
  await expectTexts(page, "li", []);
  await postgres.stop();
});

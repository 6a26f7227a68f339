// Tests of the SQL that the library sends around application statements, using a fake PostgreSQL.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { coordinator, database, serve, signed } from "./support.js";

const READ = "SELECT 1";
const FAILING_READ = "SELECT 1 / 0";
const SLOW_READ = "SELECT * FROM huge";
const QUESTION = "SELECT concordat.shared_reads_have_written(0,";

/** Fails as begin_branch does in a database that lists settings. */
function requireRememberedSettings(text: string): void {
  if (!text.includes("begin_branch") || text.includes("remember_settings")) return;
  throw Object.assign(new Error("this database has settings to compare"), { severity: "ERROR", code: "YC006" });
}

/** Runs statements on one connection in a transaction, and catches their errors. */
async function run(t: TestContext, statements: string[], { hasWritten = false, listsSettings = false } = {}) {
  const { client } = await coordinator(t);
  const { pool, log } = database((text) => {
    if (listsSettings) requireRememberedSettings(text);
    if (text === FAILING_READ) throw Object.assign(new Error("division by zero"), { severity: "ERROR", code: "22012" });
    if (text === SLOW_READ) throw new Error("Query read timeout");
    return text.includes(QUESTION) && [String(hasWritten)];
  });

  const work = async () => {
    const connection = await pool.connect();
    for (const text of statements) await connection.query(text).catch(() => {});
    connection.release();
  };
  const error = await client.transaction(work).then(() => undefined, String);

  const sent = log.slice(listsSettings ? 1 : 0).flatMap((text) => text.split("; ")); // without the refused begin
  const count = (start: string) => sent.filter((text) => text.startsWith(start)).length;
  return { log, error, count };
}

test("ten reads and a write take 16 round trips on a new connection", async (t) => {
  const { log, count } = await run(t, [...Array(10).fill(READ), "UPDATE t"]);
  assert.deepEqual([log.length, count("SAVEPOINT"), count("CALL concordat.end_shared_reads")], [16, 2, 0]);
});

test("only consecutive plain reads share a savepoint, which needs a baseline unless it is the first", async (t) => {
  const cases: [statements: string[], savepoints: number, baselines: number, questions: number, shared: number][] = [
    [[READ], 1, 0, 0, 0],
    [[READ, READ], 1, 0, 0, 1],
    [["UPDATE t", READ, "UPDATE t", READ], 4, 0, 0, 0],
    [["UPDATE t", READ, READ, READ, READ], 4, 1, 0, 1],
    [[READ, "SELECT f()", READ], 3, 0, 0, 0],
    [["SELECT f()", READ, READ, READ], 4, 1, 0, 0],
    [[READ, "BEGIN", READ, READ, "COMMIT", READ, READ], 4, 0, 0, 0],
    [["BEGIN", READ, "COMMIT", READ, FAILING_READ], 3, 0, 0, 0],
    [["UPDATE t", READ, READ, READ, FAILING_READ], 4, 1, 1, 0],
    [[FAILING_READ], 1, 0, 0, 0],
    [[SLOW_READ, READ], 2, 0, 0, 0],
    [[READ, FAILING_READ, READ, READ, READ, READ], 4, 1, 1, 1],
  ];

  for (const [statements, ...expected] of cases) {
    const { error, count } = await run(t, statements, { listsSettings: true });
    const actual = ["SAVEPOINT", "CALL concordat.begin_shared", QUESTION, "CALL concordat.end_shared"].map(count);
    assert.deepEqual([error, actual, count("RELEASE")], [undefined, expected, expected[0]], statements.join("; "));
  }
});

test("a failed read fails the run if its rollback may have undone the write of an earlier read", async (t) => {
  const { error } = await run(t, [READ, FAILING_READ], { hasWritten: true });
  assert.match(String(error), /a read had a side effect/);
});

test("a rollback releases no session locks if the begin has failed", async (t) => {
  const { pool, log } = database((sent) => {
    if (sent.startsWith("BEGIN")) throw Object.assign(new Error(), { severity: "ERROR", code: "3F000" });
  });
  const call = await serve(t, (_req, res) => pool.query("SELECT pg_advisory_lock(1)", () => res.sendStatus(500)));
  await call();
  assert.ok(log.includes("ROLLBACK"), log.join("\n"));
});

/** Returns a function that lists the warnings about subtransactions so far. */
function watchWarnings(t: TestContext): () => string[] {
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  return () => mock.calls.map((call) => String(call.arguments[0])).filter((text) => text.includes("subtransactions"));
}

test("64 writes with a savepoint each cause one warning for each name of a transaction", async (t) => {
  const warnings = watchWarnings(t);
  const { client } = await coordinator(t);
  const { pool } = database();
  const write = (name: string, statements: string[]) =>
    client.transaction(
      async () => {
        const connection = await pool.connect();
        for (const text of statements) await connection.query(text);
      },
      { name },
    );

  await write("few", Array(63).fill("UPDATE t"));
  await write("together", ["BEGIN", ...Array(70).fill("UPDATE t"), "COMMIT"]);
  for (const name of ["import", "import", "export"]) await write(name, Array(64).fill("UPDATE t"));

  const names = warnings().map((text) => text.split(" ")[2]);
  assert.deepEqual(names, ["import", "export"]);
});

test("a service warns of subtransactions once for each route", async (t) => {
  const warnings = watchWarnings(t);
  const { pool } = database();
  const call = await serve(t, async (_req, res) => {
    for (let i = 0; i < 64; i++) await pool.query("UPDATE t");
    res.end();
  });

  for (const method of ["PUT", "PUT", "POST"]) assert.equal((await call({ method, headers: signed(method) }))[0], 200);
  const routes = warnings().map((text) => text.split(" created ")[0]);
  assert.deepEqual(routes, ["PUT /", "POST /"]);
});

test("a savepoint command that cannot be tracked is not sent, and forbids the commit", async (t) => {
  for (const text of ["SAVEPOINT $1", "ROLLBACK TO $1", "SELECT 1; ROLLBACK TO s"]) {
    const { log, error, count } = await run(t, ["BEGIN", "UPDATE t", text, "COMMIT"]);
    assert.match(String(error), /savepoint command/, text);
    assert.deepEqual([log.includes(text), count("PREPARE")], [false, 0], text);
  }
});

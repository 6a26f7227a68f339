// Which reads wait for undecided branches. test/sdk checks the effects in real databases.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import * as concordat from "concordat";
import type pg from "pg";
import { parseStoredCode } from "../dist/branch/stored-code.js";
import { DecidingReads, MAX_SHAPES, MAX_TARGETS, WARM_UP } from "../dist/localtx/deciding-reads.js";
import { MYSQL_PLAIN_WORDS } from "../dist/localtx/sqltext/plain-read.js";
import { Statement } from "../dist/localtx/sqltext/sqltext.js";
import { accessesWith } from "../dist/localtx/sqltext/stored-code.js";
import { lockingForm } from "../dist/localtx/sqltext/tables.js";
import { coordinator, database, listenAsService, patchedDatabase } from "./support.js";

const vectors = require("../../testdata/read-waits.json");
const [CHECK, OTHER, WRITE] = ["SELECT n FROM t", "SELECT n FROM u", "UPDATE t SET n = 1"];
const countOf = (log: string[], routine: string) => log.filter((text) => text.includes(routine)).length;

test("targets, names and shapes are those of all libraries", () => {
  for (const syntax of ["postgres", "mysql"] as const) {
    const cases = (section: string) => vectors[section].filter(({ on }: { on: string[] }) => on.includes(syntax));

    for (const { sql, targets, tables } of cases("targets")) {
      const found = new Statement(sql, syntax).targets;
      assert.deepEqual([[...found.keys()], [...found.values()]], [targets, tables], sql);
    }
    for (const { sql, from, names, others } of cases("names")) {
      const { read } = new Statement(sql, syntax);
      assert.equal(read?.hasFrom ?? false, from, sql);
      assert.deepEqual(
        [...names, ...others].filter((name) => read?.names().has(name)),
        names,
        sql,
      );
    }

    const groups: Set<unknown>[] = cases("shapes").map(
      ({ sql }: { sql: string[] }) => new Set(sql.map((text) => new Statement(text, syntax).read?.shape())),
    );
    assert.deepEqual(new Set(groups.map(({ size }) => size)), new Set([1]));
    assert.equal(groups.reduce((all, group) => all.union(group)).size, groups.length);
  }
});

test("plain reads, locking forms and stored code in MySQL are those of all libraries", () => {
  assert.deepEqual([...MYSQL_PLAIN_WORDS], require("../../testdata/plain-reads.json").mysql_words);
  for (const sql of vectors.mysql_plain) assert.ok(new Statement(sql, "mysql").read, sql);
  for (const sql of vectors.mysql_other) assert.ok(!new Statement(sql, "mysql").read, sql);
  for (const { sql, locking } of vectors.locking) assert.equal(lockingForm(sql, "CLAUSE"), locking);

  const { locking, reading, gaps } = vectors.patterns;
  for (const { sql, accesses } of vectors.stored_code) {
    assert.deepEqual(
      accessesWith(parseStoredCode([locking, reading, gaps]), new Statement(sql, "mysql")),
      accesses,
      sql,
    );
  }
});

test("after the warm-up, only a deciding read waits", async (t) => {
  const { client } = await coordinator(t);
  const { pool, log } = database();
  const waitsOf = async (statements: string[], options = {}) => {
    const before = countOf(log, "await_writers");
    await client.transaction(async () => {
      for (const sql of statements) await pool.query(sql);
    }, options);
    return countOf(log, "await_writers") - before;
  };

  assert.equal(await waitsOf(Array(WARM_UP).fill([CHECK, OTHER, "SELECT 1"]).flat()), 2 * WARM_UP);
  assert.equal(await waitsOf([CHECK, OTHER, WRITE]), 0);
  assert.equal(await waitsOf([CHECK]), 1);
  assert.equal(await waitsOf([OTHER, `${CHECK} FOR UPDATE`]), 0);
  assert.equal(await waitsOf([CHECK], { readWaits: false }), 0);
});

test("only a write to the table of a stale read is a conflict", async (t) => {
  const { client } = await coordinator(t);
  const { pool, log } = database((text) => text.includes("await_writers") && ["other:run:q", "T"]);
  const checkAnd = (write: string) => client.transaction(() => pool.query(CHECK).then(() => pool.query(write)));

  await checkAnd("UPDATE u SET n = 1");
  await assert.rejects(checkAnd(WRITE), { kind: "conflict", errorName: "stale-read" });
  assert.ok(!log.includes(WRITE));
});

test("the memory is bounded", () => {
  const memory = new DecidingReads();
  for (let i = 0; i <= MAX_TARGETS; i++) memory.learn("first", `t${i}`, `t${i}`);
  assert.equal(memory.targets("first").size, MAX_TARGETS);

  for (let i = 0; i < MAX_SHAPES; i++) memory.countRun(`shape ${i}`);
  assert.equal(memory.targets("first").size, 0);

  memory.abandon(Array.from({ length: 300 }, (_, i) => String(i)));
  assert.deepEqual([memory.abandoned.length, memory.abandoned.at(-1)], [256, "299"]);
  assert.deepEqual([memory.withoutAbandoned(["50", "new"]), memory.abandoned], [["new"], ["50"]]);
});

/** Teaches a pool that CHECK is deciding. Returns a function that serves `work` as an ordinary request. */
async function ordinaryRequests(t: TestContext, onStatement: (text: string) => unknown = () => {}) {
  const { client } = await coordinator(t);
  let isTaught = false;
  const { pool, log } = patchedDatabase((text) => isTaught && onStatement(text));
  await client.transaction(() => pool.query(CHECK).then(() => pool.query(WRITE)));
  isTaught = true;

  return async (method: string, work: (pool: pg.Pool) => Promise<unknown>) => {
    log.length = 0;
    const url = await listenAsService(t, (_req, res) => work(pool).then(() => res.end()));
    assert.equal((await fetch(url, { method })).status, 200);
    return log.map((text) => (text.includes("await_writers") ? "wait" : text));
  };
}

test("an ordinary request waits only before a deciding read, and keeps the order of its statements", async (t) => {
  const send = await ordinaryRequests(t);
  assert.deepEqual(await send("POST", (pool) => pool.query(CHECK)), ["wait", CHECK]);
  assert.deepEqual(await send("POST", (pool) => pool.query(OTHER)), [OTHER]);
  assert.deepEqual(await send("GET", (pool) => pool.query(CHECK)), [CHECK]);
  assert.deepEqual(await send("POST", (pool) => concordat.outside(() => pool.query(CHECK))), [CHECK]);

  const withoutAwaiting = async (pool: pg.Pool) => {
    const client = await pool.connect();
    await Promise.all([client.query(CHECK), client.query(WRITE)]).finally(() => client.release());
  };
  assert.deepEqual(await send("POST", withoutAwaiting), ["wait", CHECK, WRITE]);
});

for (const [code, waitsAgain] of [
  ["57014", true],
  ["42883", false],
] as const) {
  test(`the error ${code} of an ordinary wait does not reach the application`, async (t) => {
    const send = await ordinaryRequests(t, (text) => {
      if (text.includes("await_writers")) throw Object.assign(new Error(), { code });
    });
    const twice = (pool: pg.Pool) => pool.query(CHECK).then(() => pool.query(CHECK));
    assert.deepEqual(await send("POST", twice), waitsAgain ? ["wait", CHECK, "wait", CHECK] : ["wait", CHECK, CHECK]);
  });
}

for (const [sql, isMarked] of [
  ["SELECT PG_Advisory_Lock(1)", true],
  [CHECK, false],
] as const) {
  test(`after ${sql}, a connection is asked for its locks ${isMarked ? "once" : "never"}`, async (t) => {
    const { client } = await coordinator(t);
    const { pool, log } = patchedDatabase();

    await pool.query(sql);
    for (let i = 0; i < 2; i++) await client.transaction(() => pool.query(WRITE));
    assert.deepEqual([countOf(log, "exempt_locks"), countOf(log, "'checked'")], [Number(isMarked), Number(isMarked)]);
  });
}

test("an error of an ordinary wait restarts a transaction only if that is empty", async (t) => {
  const send = await ordinaryRequests(t, (text) => {
    if (text.includes("await_writers")) throw new Error();
  });
  const inTransaction = (statements: string[]) => async (pool: pg.Pool) => {
    const client = await pool.connect();
    for (const sql of statements) {
      await client.query(sql);
      client.getTransactionStatus = () => (sql === "COMMIT" ? "I" : "T");
    }
    client.release();
  };

  const first = await send("POST", inTransaction(["BEGIN", CHECK, "COMMIT"]));
  assert.deepEqual(first, ["BEGIN", "wait", "ROLLBACK", "BEGIN", CHECK, "COMMIT"]);

  // PostgreSQL ignores a second BEGIN.
  const later = await send("POST", inTransaction(["BEGIN", WRITE, "BEGIN", CHECK, "COMMIT"]));
  assert.deepEqual(later.slice(3, 5), ["SAVEPOINT concordat_wait", "wait"]);
  assert.ok(!later.includes("ROLLBACK"));
});

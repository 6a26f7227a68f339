import assert from "node:assert/strict";
import { test } from "node:test";
import { PLAIN_WORDS } from "../dist/localtx/sqltext/plain-read.js";
import { Statement, type Trait } from "../dist/localtx/sqltext/sqltext.js";
import { tokenize } from "../dist/localtx/sqltext/token.js";

test("statements have the traits that all libraries share", () => {
  const refused: Trait[] = ["control", "notify", "session-lock"];

  for (const { on, sql, mode, traits, local = [], session = [] } of require("../../testdata/statements.json").cases) {
    for (const dialect of on) {
      const likeliest = new Statement(sql, dialect);
      assert.equal(likeliest.needsMode, mode !== undefined, `${dialect}: ${sql}`);
      const found = likeliest.inMode(mode);
      const refusal = refused.find((trait) => found.traits.has(trait));
      const actual = refusal
        ? [new Set([refusal]), [], []]
        : [found.traits, found.localSettings, found.sessionSettings];
      assert.deepEqual(actual, [new Set(traits), local, session], `${dialect}: ${sql}`);
    }
  }
});

test("a savepoint command is emulated only if its text shows the name", () => {
  for (const command of ["SAVEPOINT", "RELEASE SAVEPOINT", "ROLLBACK TO", "ROLLBACK TO SAVEPOINT"]) {
    for (const name of ["??", "?", "sp_?", "`sp_?`", ":name"]) {
      const { control, traits } = new Statement(`${command} ${name}`, "mysql");
      assert.deepEqual([control, traits.has("untracked-savepoint")], [undefined, true], `${command} ${name}`);
    }
    assert.ok(new Statement(`${command} $1`, "postgres").traits.has("untracked-savepoint"), command);

    const { control, traits } = new Statement(`${command} \`sp 1\`; -- really?`, "mysql");
    assert.deepEqual([control?.savepoint, traits.has("untracked-savepoint")], ["sp 1", false], command);
  }
});

test("statements access rows as in all libraries", () => {
  for (const { sql, accesses } of require("../../testdata/accesses.json").cases) {
    assert.deepEqual(new Statement(sql, "mysql").accesses, accesses, sql);
  }
});

test("plain reads are those of all libraries", () => {
  const { words, plain, other } = require("../../testdata/plain-reads.json");
  assert.deepEqual([...PLAIN_WORDS], words);
  for (const sql of plain) assert.ok(new Statement(sql, "postgres").isPlainRead, sql);
  for (const sql of other) assert.ok(!new Statement(sql, "postgres").isPlainRead, sql);
});

test("set_config may take its name and scope from parameters, which cannot inject SQL", () => {
  const settings = (...parameters: unknown[]) => {
    const statement = new Statement("SELECT set_config($1::text, 'a', $2)", "postgres", parameters);
    return [statement.localSettings, statement.sessionSettings];
  };
  assert.deepEqual(settings("App.Tenant", true), [["app.tenant"], []]);
  assert.deepEqual(settings("role", false), [[], ["role"]]);
  assert.deepEqual(settings("a'); --", true), [["?"], []]);
});

test("the statements of ORMs that control a transaction are recognized", () => {
  const cases = {
    "BEGIN;": ["BEGIN", undefined, {}],
    "/* app */ start transaction with consistent snapshot, read only": ["BEGIN", undefined, { readOnly: true }],
    "begin isolation level repeatable read read write not deferrable": [
      "BEGIN",
      undefined,
      { isolation: "repeatable read", readOnly: false },
    ],
    "SET TRANSACTION ISOLATION LEVEL Serializable;": ["SET", undefined, { isolation: "serializable" }],
    "COMMIT /* traceparent='00' */": ["COMMIT", undefined, {}],
    "rollback work": ["ROLLBACK", undefined, {}],
    "SAVEPOINT Trx7;": ["SAVEPOINT", "trx7", {}],
    'release savepoint "a-sp-1"': ["RELEASE", "a-sp-1", {}],
    "ROLLBACK TO SAVEPOINT `typeorm_1`": ["ROLLBACK", "typeorm_1", {}],
  };
  for (const [text, [command, savepoint, mode]] of Object.entries(cases)) {
    assert.deepEqual(new Statement(text, "mysql").control, { command, savepoint, mode }, text);
  }
  for (const text of ["COMMIT AND CHAIN", "BEGIN; SELECT 1", "SET x = 1", "ROLLBACK PREPARED 'a'", "SELECT 'COMMIT'"]) {
    assert.equal(new Statement(text, "postgres").control, undefined, text);
  }
});

test("a long statement needs few tokens", () => {
  const columns = `SELECT a, ${'"t"."c" AS t0_r1, t.c, '.repeat(1000)} b FROM t`;
  const arms = `UPDATE t SET a = CASE ${`WHEN ("t"."id" = $1) THEN 'x' `.repeat(1000)}WHEN (b) THEN 0 END`;
  const rows = `INSERT INTO t VALUES ${Array.from({ length: 1000 }, (_, i) => `(${i}, lower('it''s ${i}'))`)}`;
  for (const sql of [columns, arms, rows]) assert.ok(tokenize(sql, "postgres", "").length < 30, sql.slice(0, 40));
});

test("a run of columns or CASE arms hides no call", () => {
  const call = "pg_notify('a', 'b')";
  for (const sql of [
    `SELECT a, t.b, t.c, ${call}, t.d, t.e, f`,
    `SELECT a, t.b, t.c, pg_catalog.${call}, t.d, t.e, f`,
    `SELECT CASE WHEN (t.a = 1) THEN 1 WHEN (t.a = 2) THEN ${call} WHEN (t.a = 3) THEN 3 WHEN (b) THEN 4 END`,
  ]) {
    assert.deepEqual(new Statement(sql, "postgres").traits, new Set(["notify"]), sql);
  }
});

test("similar rows hide no setting", () => {
  const rows = ["a", "b", "c", "d"].map((name) => `(set_config('app.${name}', '', true))`);
  assert.equal(new Statement(`VALUES ${rows}`, "postgres").localSettings.length, 4);
});

// Tests of events during a one-phase commit, using a fake PostgreSQL. test/sdk checks the other rules.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import * as concordat from "concordat";
import { enableTestMode } from "concordat/testing";
import { coordinator, database } from "./support.js";

const isCommit = (text: string) => text.endsWith("allow_one_phase_commit(); COMMIT");
const databaseError = (code: string) => Object.assign(new Error(code), { severity: "ERROR", code });

/** Runs one write with `onePhaseCommit`. The outcome is the result's `onePhase`, or the error's kind or name. */
async function write(t: TestContext, onStatement: (text: string) => void, signal?: AbortSignal) {
  const { client, requests } = await coordinator(t);
  const { pool, log } = database(onStatement);
  const callbacks: string[] = [];

  const work = async () => {
    await pool.query("UPDATE t");
    await concordat.afterCommit(() => callbacks.push("commit"));
    concordat.afterRollback(() => callbacks.push("rollback"));
  };
  const outcome = await client.transaction(work, { onePhaseCommit: true, maxRetries: 0, signal }).then(
    ({ onePhase }) => onePhase,
    (error) => error.kind ?? error.name,
  );
  return { outcome, callbacks, log, requests };
}

test("a cancellation during a one-phase commit does not hide that commit", async (t) => {
  const cancel = new AbortController();
  const { outcome, callbacks, requests } = await write(t, (text) => isCommit(text) && cancel.abort(), cancel.signal);
  assert.deepEqual([cancel.signal.aborted, outcome, callbacks, requests], [true, true, ["commit"], []]);
});

test("a cancellation just before a one-phase commit prevents it", async (t) => {
  const cancel = new AbortController();
  const cancelAtLastQuestion = (text: string) => text.includes("name_branch") && cancel.abort();
  const { outcome, callbacks, log } = await write(t, cancelAtLastQuestion, cancel.signal);
  assert.deepEqual([outcome, callbacks, log.some(isCommit)], ["AbortError", ["rollback"], false]);
});

test("a failed one-phase commit is a rollback only if the database has sent the error and confirms the rollback", async (t) => {
  const cases: [error: Error, rollbackFails: boolean, outcome: string, callbacks: string[]][] = [
    [databaseError("40001"), false, "conflict", ["rollback"]],
    [databaseError("40001"), true, "unknown-outcome", []],
    [databaseError("57P01"), false, "unknown-outcome", []],
    [databaseError("08P01"), false, "unknown-outcome", []],
    [new Error("Query read timeout"), false, "unknown-outcome", []],
    [Object.assign(new Error("write EPIPE"), { code: "EPIPE" }), false, "unknown-outcome", []],
  ];

  for (const [error, rollbackFails, ...expected] of cases) {
    const { outcome, callbacks, requests } = await write(t, (text) => {
      if (isCommit(text)) throw error;
      if (rollbackFails && text === "ROLLBACK") throw new Error("Connection terminated unexpectedly");
    });
    assert.deepEqual([outcome, callbacks], expected, error.message);
    assert.equal(requests.length === 0, outcome === "unknown-outcome", error.message);
  }
});

test("after a refused one-phase commit, the pool asks for a new receipt", async (t) => {
  const { client } = await coordinator(t);
  let commits = 0;
  const { pool, log } = database((text) => {
    if (isCommit(text) && ++commits === 2) throw databaseError("40001");
  });

  for (let i = 0; i < 2; i++)
    await client.transaction(() => pool.query("UPDATE t"), { onePhaseCommit: true, maxRetries: 1 });
  assert.deepEqual(log.join().match(/name_branch|allow/g), ["name_branch", "allow", "allow", "name_branch", "allow"]);
});

test("test mode ignores the option onePhaseCommit", async (t) => {
  t.after(enableTestMode().disable);
  const { outcome, callbacks, log } = await write(t, () => {});
  assert.deepEqual([outcome, callbacks, log.some(isCommit)], [false, ["commit"], false]);
});

import assert from "node:assert/strict";
import { test } from "node:test";
import { classify, ERROR_TABLE } from "../dist/branch/error-table.js";
import type { BranchScope } from "../dist/branch/scope.js";
import { canFollowCommit, conflictOf, explain, isDisconnection, reportsRollback } from "../dist/branch/sql-error.js";
import { nameOf } from "../dist/wire/errors.js";
import { Failures } from "../dist/wire/failures.js";

const { errors } = require("../../testdata/database-errors.json");

const errorOf = ({ name, message = name, state, number }: Record<string, string>) =>
  Object.assign(new Error(message), number ? { errno: number, sqlState: state } : { code: state, severity: "ERROR" });

test("database errors are classified as in the other libraries", () => {
  for (const row of errors) {
    const { name, conflict, disconnects = false, ambiguous = false, rollback = false } = row;
    const error = errorOf(row);
    const got = [conflictOf(error), isDisconnection(error), canFollowCommit(error), reportsRollback(error)];
    assert.deepEqual(got, [conflict, disconnects, ambiguous, rollback], name);
  }
});

test("the table of errors is that of the other libraries", () => {
  const unused = new Set<unknown>(ERROR_TABLE);
  for (const row of errors) {
    for (const step of ["begin", "statement", "prepare"] as const) {
      if (row.step && row.step !== step) continue;

      const reaction = classify(errorOf(row), step);
      unused.delete(reaction);
      assert.equal(reaction?.kind, row.kind, `${row.name} in the step ${step}`);

      const scope = { failures: new Failures("id", "not asked"), signal: new AbortController().signal } as BranchScope;
      if (row.error) assert.equal(nameOf(explain(errorOf(row), step, scope, false)), row.error, row.name);
    }
  }
  assert.deepEqual([...unused], []);
});

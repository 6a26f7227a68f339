import assert from "node:assert/strict";
import { test } from "node:test";
import { canFollowCommit, conflictOf, isDisconnection, reportsRollback } from "../dist/branch/sql-error.js";

const { errors } = require("../../testdata/database-errors.json");

test("database errors are classified as in the other libraries", () => {
  for (const { name, state, number, conflict, disconnects = false, ambiguous = false, rollback = false } of errors) {
    const error = number ? { errno: number, sqlState: state } : { code: state, severity: "ERROR" };
    const got = [conflictOf(error), isDisconnection(error), canFollowCommit(error), reportsRollback(error)];
    assert.deepEqual(got, [conflict, disconnects, ambiguous, rollback], name);
  }
});

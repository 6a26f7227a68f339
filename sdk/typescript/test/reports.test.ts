import assert from "node:assert/strict";
import { test } from "node:test";
import { isInvalidSql } from "../dist/branch/sql-error.js";
import { Unreported } from "../dist/caller/counts.js";
import { failureOf } from "../dist/caller/report.js";
import type { Request } from "../dist/request/request.js";
import { Failures, isConflictKind } from "../dist/wire/failures.js";

const shared = require("../../testdata/reports.json");

test("counts are bounded, and reported once", () => {
  for (const { name, field, add, further, entries, want } of shared.counts) {
    const unreported = new Unreported();
    const counts = unreported[field as "rejections" | "successes"];
    for (const entry of add) counts.add(entry.name, entry.count);
    for (let i = 0; i < further; i++) counts.add(`name${i}`);

    const report = JSON.parse(JSON.stringify(unreported.moveInto({ retries: 1 })));
    assert.deepEqual(Object.keys(report), ["retries", field], name);
    assert.equal(report[field].length, entries, name);
    for (const [wanted, count] of Object.entries(want)) {
      const entry = report[field].find((entry: { name: string }) => entry.name === wanted);
      assert.deepEqual(entry, { name: wanted, count }, name);
    }
    assert.equal(unreported.moveInto(undefined), undefined, name);
  }
});

test("invalid SQL is told from other errors", () => {
  for (const { name, state, number, invalid } of shared.sql) {
    const error = number ? { errno: number, sqlState: state } : { code: state, severity: "ERROR" };
    assert.equal(isInvalidSql(error), invalid, name);
  }
});

test("conflicts are named and reported as in all libraries", () => {
  for (const { conflict, error, failure } of shared.conflicts) {
    const failures = new Failures("id", "not asked");
    const thrown = failures.failConflict(isConflictKind(conflict) ? conflict : "other");
    assert.deepEqual([thrown.errorName, failureOf({ failures } as Request, thrown)], [error, failure]);
  }
});

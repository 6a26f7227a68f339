// Tests of serializable runs, in test mode and with a fake PostgreSQL. test/sdk checks the other rules.

import assert from "node:assert/strict";
import { test } from "node:test";
import axios from "axios";
import * as concordat from "concordat";
import { wrap } from "concordat/axios";
import { enableTestMode } from "concordat/testing";
import { coordinator, database, listen } from "./support.js";

const SERIALIZABLE = { isolation: "serializable", maxRetries: 0 } as const;

test("test mode refuses what a serializable transaction cannot validate, even if the error is caught", async (t) => {
  const mode = enableTestMode();
  t.after(mode.disable);
  const client = new concordat.Client();
  const nested = () => client.transaction(() => {}, SERIALIZABLE);

  const cases: [work: () => unknown, options: concordat.TransactionOptions, message: RegExp][] = [
    [
      () => concordat.addBranch({ participant: "cache", payload: 1 }),
      SERIALIZABLE,
      /serializable.*payload.*weaker level/,
    ],
    [concordat.independent, SERIALIZABLE, /serializable.*independent.*one service/],
    [nested, { isolation: "repeatable read" }, /serializable.*outermost/],
  ];
  for (const [work, options, message] of cases) {
    const catchError = () =>
      Promise.resolve()
        .then(work)
        .catch(() => {});
    await assert.rejects(client.transaction(catchError, options), { kind: "rollback-only", message });
  }

  assert.deepEqual(mode.payloads, []);
  await client.transaction(nested, SERIALIZABLE);
});

test("a branch whose validation fails is rolled back without waiting for the other branches", async (t) => {
  const { client } = await coordinator(t);
  const stale = database((text) => {
    if (text.includes("validate_branch")) throw Object.assign(new Error(), { severity: "ERROR", code: "40001" });
  });

  // The other validation may be waiting for a transaction that itself waits for the stale branch.
  const other = database();
  const connection = await other.pool.connect();
  const query = connection.query.bind(connection) as (...args: unknown[]) => Promise<unknown>;
  let sentMeanwhile = "";
  Object.assign(connection, {
    async query(text: string, ...rest: unknown[]) {
      if (text.includes("validate_branch")) {
        for (let turn = 0; turn < 10; turn++) await new Promise(setImmediate); // one iteration per round trip
        sentMeanwhile = stale.log.join("\n");
      }
      return query(text, ...rest);
    },
  });
  connection.release();

  const work = () => Promise.all([stale.pool.query("SELECT 1"), other.pool.query("SELECT 1")]);
  await assert.rejects(client.transaction(work, SERIALIZABLE), { kind: "conflict" });
  assert.match(sentMeanwhile, /^ROLLBACK\nROLLBACK PREPARED/m);
});

test("a serializable transaction cannot go on after an error of axios that shows a response", async (t) => {
  const { client } = await coordinator(t);
  const url = await listen(t, (_req, res) => {
    res.writeHead(200, { "content-length": 100 }).write("the start", () => res.socket?.end());
  });
  const http = wrap(axios.create({ proxy: false }));
  const work = () => http.get(url).catch((error) => error.response?.status);

  assert.equal((await client.transaction(work)).value, 200);
  await assert.rejects(client.transaction(work, SERIALIZABLE), {
    kind: "rollback-only",
    message: /cannot continue.*: 200/,
  });
});

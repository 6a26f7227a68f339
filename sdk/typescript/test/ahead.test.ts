// Tests of the messages with which the library's SQL precedes a query of pg. test/sdk checks the effects.

import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { test } from "node:test";
import type { Client } from "pg";
import { canSendAhead, endsWithSync, sendAhead } from "../dist/adapters/drivers/pg-ahead.js";

/** Returns an idle client, the messages that it has sent, and the responses that have reached it. */
function fakeClient(changes: object = {}) {
  const sent: string[] = [];
  const received: string[] = [];
  const connection = Object.assign(new EventEmitter(), { stream: { cork() {}, uncork() {} } });
  for (const name of ["parse", "bind", "execute", "flush", "sync"])
    Reflect.set(connection, name, () => sent.push(name));
  for (const name of ["parseComplete", "commandComplete", "errorMessage", "end"]) {
    connection.on(name, () => received.push(name));
  }

  const client = { connection, readyForQuery: true, ...changes } as unknown as Client;
  const outcome = { succeeded: () => void received.push("succeeded"), failed: () => void received.push("failed") };
  const respond = (...names: string[]): void => {
    for (const name of names) connection.emit(name);
  };
  return { client, sent, received, outcome, respond };
}

test("the library's statements end without a Sync, and the client gets only the responses after theirs", () => {
  const { client, sent, received, outcome, respond } = fakeClient();
  sendAhead(client, ["BEGIN", "SAVEPOINT a"], outcome);
  assert.deepEqual(sent, ["parse", "bind", "execute", "parse", "bind", "execute", "flush"]);

  respond("parseComplete", "commandComplete", "parseComplete", "commandComplete", "parseComplete", "errorMessage");
  assert.deepEqual(received, ["succeeded", "parseComplete", "errorMessage"]);
});

for (const failure of ["errorMessage", "end"]) {
  test(`both the library and the client learn of ${failure} among the library's statements`, () => {
    const { client, received, outcome, respond } = fakeClient();
    sendAhead(client, ["BEGIN", "SAVEPOINT a"], outcome);
    respond("commandComplete", failure, "commandComplete");
    assert.deepEqual(received, ["failed", failure, "commandComplete"]);
  });
}

test("an unusual client or query keeps its own round trip", () => {
  assert.ok(canSendAhead(fakeClient().client));
  const timeout = { connectionParameters: { query_timeout: 1 } };
  for (const changes of [{ readyForQuery: false }, { pipeline: true }, { connection: undefined }, timeout]) {
    assert.ok(!canSendAhead(fakeClient(changes).client), JSON.stringify(changes));
  }

  assert.ok(endsWithSync("SELECT $1", [1]));
  assert.ok(!endsWithSync("SELECT 1", []));
  assert.ok(!endsWithSync({ text: "SELECT $1", rows: 10 }, [1]));
});

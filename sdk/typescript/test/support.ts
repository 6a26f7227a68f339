// Test helpers: a fake PostgreSQL, a fake cluster, and services to call. test/sdk uses real databases.

import { AsyncResource } from "node:async_hooks";
import { createSecretKey } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { createServer, type RequestListener } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import type { TestContext } from "node:test";
import * as concordat from "concordat";
import { middleware } from "concordat/express";
import { wrap } from "concordat/pg";
import express from "express";
import pg from "pg";
import { instrumentPg } from "../dist/adapters/drivers/pg.js";
import type { Report } from "../dist/caller/report.js";
import { type RunParameters, signRequest } from "../dist/wire/signing.js";

const KEY = "a-key-for-the-unit-tests-0123456789";
process.env.CONCORDAT_SIGNING_KEYS = KEY;

export const ALL_ROUTES = { incoming: "accept" } as const;

export const RECEIPT = "shop=id:Run45678:q";

/** Returns the headers of a call in a transaction. */
export function signed(method = "GET", changes: Partial<RunParameters> = {}) {
  const times = { timeout: 60_000, lockWait: 60_000, began: Date.now(), expires: Date.now() + 60_000 };
  const run: RunParameters = { id: "id", run: "Run45678", waits: "long", ...times };
  return { "concordat-transaction": signRequest(createSecretKey(KEY, "ascii"), method, { ...run, ...changes }).header };
}

/**
 * Returns a wrapped pool with one fake connection, a log of the statements that it receives, and the pool's options.
 * `onStatement` is called for each statement, and may return a result row.
 */
export function database(onStatement: (text: string) => unknown = () => {}) {
  const log: string[] = [];
  class Client extends EventEmitter {
    _queryable = true;
    end = (done?: () => void) => done?.();
    // Like a real socket, run callbacks in the context in which the connection was opened.
    answer = AsyncResource.bind((callback: () => void) => setImmediate(callback));
    connect = this.answer;
    query(config: string | { text: string }, _values?: unknown, callback?: (error: null, result: unknown) => void) {
      const text = typeof config === "string" ? config : config.text;
      log.push(text);
      const row = onStatement(text);
      const run = /.*begin_branch\('(.*?)'/.exec(log.join())?.[1];
      const result = { rows: text.includes("name_branch") ? [[`shop=${run}:q`]] : [] };
      if (Array.isArray(row)) result.rows.push(row);
      else if (text.includes("branch_outcome")) result.rows.push(["committed"]);
      return new Promise((resolve) => this.answer(() => (callback ? callback(null, result) : resolve(result))));
    }
  }
  const options = { Client: Client as never, max: 1, idleTimeoutMillis: 0 };
  return { log, options, pool: wrap(new pg.Pool(options)) };
}

/** Like `database`, but the library patches the fake client as it does pg's own. */
export function patchedDatabase(onStatement?: (text: string) => unknown) {
  const fake = database(onStatement);
  const Client: typeof pg.Client = fake.options.Client;
  Object.assign(Client.prototype, { readyForQuery: true, getTransactionStatus: () => "I" });
  instrumentPg({ Client, Pool: class extends pg.Pool {} });
  return fake;
}

export async function listen(t: TestContext, listener: RequestListener): Promise<string> {
  const server = createServer(listener).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

/** Returns a client for a fake cluster that commits everything, and the request bodies that the cluster receives. */
export async function coordinator(t: TestContext) {
  const requests: { receipts?: string[]; report?: Report }[] = [];
  const node = await listen(t, async (req, res) => {
    if (req.method === "POST") requests.push(Object(await json(req)));
    res.end('{"cluster_id": "c", "ready": true, "outcome": "COMMIT"}');
  });
  return { requests, client: new concordat.Client({ nodes: [node] }) };
}

export function listenAsService(t: TestContext, handler: express.RequestHandler): Promise<string> {
  return listen(t, express().set("env", "test").use(middleware(ALL_ROUTES), handler));
}

/** Returns a function that calls the handler, by default in a transaction. */
export async function serve(t: TestContext, handler: express.RequestHandler) {
  const url = await listenAsService(t, handler);
  return async (init: RequestInit = { headers: signed() }) => summary(await fetch(url, init));
}

export const summary = async (response: Response) => [
  response.status,
  response.headers.get("concordat-receipts")?.split(";")[0] ?? null,
  await response.text(),
];

// The steps of test/sdk/README.md.

import { AsyncResource } from "node:async_hooks";
import type { ServerResponse } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import axios from "axios";
import * as concordat from "concordat";
import { wrap } from "concordat/axios";
import { enableTestMode } from "concordat/testing";
import { type Access, type Config, type Db, unwrapped } from "./access.js";
import { queues } from "./queues.js";
import { traced } from "./traced.js";

export interface Step extends concordat.Payload {
  op: string;
  steps?: Step[];
  db: string;
  sql: string;
  url: string;
  row?: number;
  n?: number;
  status?: number;
  id?: string;
  timeout?: number;
  deadline?: number;
  name?: string;
  max_retries?: number;
  isolation?: string;
  read_only?: boolean;
  hold?: boolean;
  no_read_waits?: boolean;
  one_phase?: boolean;
  headers?: Record<string, string>;
  schema?: string;
  separate?: boolean;
  framework?: boolean;
  end?: string;
  lock?: boolean;
  direct?: boolean;
  flush?: boolean;
  cancel?: boolean;
  client?: concordat.ClientOptions;
}

interface Report {
  results: (string | null)[];
  runs: number;
  id?: string;
  pending?: string[];
  one_phase?: boolean;
  returned?: Record<string, unknown>;
  error?: { kind: string; name?: string; message: string; id?: string; code?: string };
}

/** What steps inherit from those around them. */
interface Scope {
  report: Report;
  response: ServerResponse;
  open: Record<string, Db>;
  /** What was open around the innermost separate transaction. */
  outer?: Scope;
  signal?: AbortSignal;
  cancel?: AbortController;
}

class Failure extends Error {
  constructor(readonly status = 500) {
    super("failed on purpose");
  }
}

class Panic extends Error {}

/** The framework's error handler answers it with status 200 and HANDLED. */
export class Thrown extends Panic {}
export const HANDLED = { results: ["handled"] };

if (process.env.TEST_MODE) enableTestMode({ forceRetry: true });

const ROLL_BACK = new Error("roll the transaction back");
const withoutContext = AsyncResource.bind((work: () => Promise<void>) => work());
const clients = new Map<string | undefined, concordat.Client>();
let stored: Step[] | undefined;
export const configs: Record<string, Config> = JSON.parse(process.env.POOLS ?? "");
export const pools: Record<string, Access> = {};
/** The responses that a step has started. */
export const started = new WeakSet<ServerResponse>();

const levelOf = (step: Step) =>
  (step.isolation?.replace("-", " ") || undefined) as concordat.IsolationLevel | undefined;

function causes(error: unknown): Error[] {
  if (!(error instanceof Error)) return [];
  const { driverError, original } = Object(error); // where TypeORM and Sequelize keep the driver's error
  return [error, ...causes(error.cause ?? driverError ?? original)];
}

function describe(error: unknown): NonNullable<Report["error"]> {
  if (causes(error).some((cause) => cause instanceof Panic)) throw error;
  const own = causes(error).find((cause) => cause instanceof concordat.ConcordatError);
  const kind = own && own.kind !== "timeout" ? own.kind : "other";
  const name =
    own?.errorName ??
    causes(error)
      .map((cause) => Object(cause).errorName)
      .find(Boolean);
  return { kind, name, message: causes(error).join(": "), id: own?.id, code: own?.reason };
}

/** Returns the status and the body of the response. */
export async function runScript(steps: Step[] | undefined, response: ServerResponse): Promise<[number, Report]> {
  const report: Report = { results: [], runs: 0 };
  try {
    await run(steps, { report, response, open: {} });
    return [200, report];
  } catch (error) {
    return [error instanceof Failure ? error.status : 500, { ...report, error: describe(error) }];
  }
}

async function run(steps: Step[] | undefined, scope: Scope): Promise<void> {
  for (const step of steps ?? []) await (step.db ? database : control)(step, scope);
}

async function database(step: Step, scope: Scope): Promise<unknown> {
  const db = (!step.direct && !step.separate && scope.open[step.db]) || pools[step.db].db;
  const yields = (value: unknown) => scope.report.results.push(value == null ? null : String(value));
  const { row = 0, n = 0 } = step;
  switch (step.op) {
    case "add":
      return await db.add(row, n);
    case "insert":
      return await db.insert(row, n);
    case "read":
      return yields(await db.read(row, Boolean(step.lock)));
    case "exec":
      return yields(await db.exec(step.sql));
    case "query":
      for (const value of await db.query(step.sql)) {
        yields(value);
        await run(step.steps, scope);
      }
      return;
    case "insert_many":
      return await db.insertMany?.(row, n);
    case "scan": {
      let size = 0;
      if (n) for await (const { body } of pools[step.db].stream?.(step.sql) ?? []) size += body.length;
      else for (const value of await db.query(step.sql)) size += String(value).length;
      return yields(size);
    }
    case "traced":
      return traced(yields, () => run(step.steps, scope));
    case "special":
      return yields(await pools[step.db].special?.(step.sql, row));
    case "unwrapped":
      return unwrapped(configs[step.db], step.sql);
    case "outer":
      return run(step.steps, { ...scope, open: scope.outer?.open ?? {}, outer: scope.outer?.outer });
    case "connection":
      return pools[step.db].hold(async (connection) => {
        if (step.schema) await connection.exec(`SET search_path TO ${step.schema}`);
        try {
          await run(step.steps, { ...scope, open: { ...scope.open, [step.db]: connection } });
        } finally {
          if (step.schema) await connection.exec("SET search_path TO public");
        }
      });
    case "begin":
      return new Promise((resolve, reject) => {
        db.begin({ level: levelOf(step), readOnly: step.read_only }, async (tx) => {
          const outer = step.separate ? scope : scope.outer;
          await run(step.steps, { ...scope, outer, open: { ...scope.open, [step.db]: tx } });
          if (step.end === "nothing") await new Promise(() => resolve(null)); // an ORM ends it when this function returns
          if (step.end === "rollback") throw ROLL_BACK;
        }).then(resolve, (error) => (error === ROLL_BACK ? resolve(null) : reject(error)));
      });
  }
  throw new Error(`unknown op ${step.op}`);
}

const post = (body: unknown, headers?: object) => ({
  method: "POST",
  headers: { "content-type": "application/json", ...headers },
  body: JSON.stringify(body),
});

const http = wrap(axios.create({ proxy: false, responseType: "text" }));

async function call({ url, steps, headers }: Step, signal?: AbortSignal): Promise<{ status: number; data: string }> {
  if (process.env.VARIANT?.endsWith("+fastify")) {
    return http.post(url, { steps }, { signal, headers }).catch((error) => error.response ?? Promise.reject(error));
  }

  const response = await concordat.fetch(url, { ...post({ steps }, headers), signal });
  return { status: response.status, data: await response.text() };
}

async function control(step: Step, scope: Scope): Promise<unknown> {
  const { report, signal } = scope;
  const { steps } = step;
  switch (step.op) {
    case "try":
      return report.results.push(
        await run(steps, scope).then(
          () => "ok",
          (error) => describe(error).kind,
        ),
      );
    case "fail":
      throw new Failure(step.status);
    case "throw":
      throw new Thrown("on purpose");
    case "panic":
      throw new Panic("on purpose");
    case "sleep":
      return sleep(step.n, undefined, { signal });
    case "ask":
      return run(((await (await fetch(step.url, post(report))).json()) as Step).steps, scope);
    case "call": {
      const { status, data: body } = await call(step, signal);
      if (body.trimStart().startsWith("{")) report.results.push(...(JSON.parse(body).results ?? []));
      if (status >= 400) throw new Error(`${status}: ${body}`);
      return;
    }
    case "write":
      started.add(scope.response);
      scope.response.write(" ".repeat(step.n ?? 0));
      return step.flush && scope.response.flushHeaders();
    case "parallel": {
      const others = new AbortController();
      const inner = step.cancel ? { ...scope, signal: others.signal } : scope;
      await Promise.all((steps ?? []).map((one) => run([one], inner).catch((error) => others.abort(error))));
      return others.signal.throwIfAborted();
    }
    case "background":
      return void run(steps, { ...scope, signal: undefined }).catch(() => {});
    case "lost":
      return withoutContext(() => run(steps, scope));
    case "cancel":
      return scope.cancel?.abort();
    case "store":
      stored = steps;
      return;
    case "recall":
      return run(stored, scope);
    case "collect":
      return gc?.({ type: "major", execution: "sync", flavor: "last-resort" });
    case "payload":
      return concordat.addBranch(step);
    case "after_commit": {
      const hook = step.framework && Object.values(scope.open).at(-1)?.afterCommit;
      return (hook || concordat.afterCommit)(() => run(steps, { ...scope, open: {}, signal: undefined }));
    }
    case "after_rollback": {
      const hook = step.framework && Object.values(scope.open).at(-1)?.afterRollback;
      return (hook || concordat.afterRollback)(() => run(steps, { ...scope, open: {}, signal: undefined }));
    }
    case "order":
      return (await import("./orders.js")).placeOrder(Number(step.id));
    case "set_rollback_only":
      return concordat.setRollbackOnly();
    case "active":
      return report.results.push(String(concordat.inTransaction()));
    case "queued":
      return queues[String(step.name)](() => run(step.steps, scope));
    case "outside":
      return concordat.outside(() => run(steps, { ...scope, open: {} }));
    case "independent":
      return concordat.independent();
  }
  return cluster(step, scope);
}

async function cluster(step: Step, scope: Scope): Promise<unknown> {
  const { report } = scope;
  const key = JSON.stringify(step.client);
  const client = clients.get(key) ?? new concordat.Client(step.client);
  clients.set(key, client);
  const cancel = new AbortController();
  const options = {
    id: step.id || undefined,
    timeout: step.timeout || undefined,
    deadline: step.deadline || undefined,
    name: step.name,
    maxRetries: step.max_retries,
    isolation: levelOf(step),
    hold: step.hold,
    readWaits: !step.no_read_waits,
    onePhaseCommit: step.one_phase,
    signal: cancel.signal,
  };
  const finish = ({ id, onePhase, pending, results }: concordat.Result) =>
    Object.assign(report, { id, one_phase: onePhase, pending, returned: results });
  switch (step.op) {
    case "transaction":
      return finish(
        await client.transaction(({ signal }) => {
          report.runs++;
          return run(step.steps, { ...scope, cancel, signal });
        }, options),
      );
    case "submit":
      return finish(await client.submit(step.steps ?? [], options));
    case "get":
      return report.results.push((await client.get(step.id ?? "")).outcome);
  }
  throw new Error(`unknown op ${step.op}`);
}

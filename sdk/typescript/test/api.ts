// The public API. `make lint` checks this file, which fails if a name, an option or a signature disappears.
// To make such a change, update this file, and add an upgrade step to the changelog.

import type { IncomingMessage, ServerResponse } from "node:http";
import * as concordat from "concordat";
import * as adapter from "concordat/adapter";
import * as axios from "concordat/axios";
import * as express from "concordat/express";
import * as fastify from "concordat/fastify";
import * as http from "concordat/http";
import * as knex from "concordat/knex";
import * as koa from "concordat/koa";
import * as mysql2 from "concordat/mysql2";
import * as pg from "concordat/pg";
import * as prisma from "concordat/prisma";
import * as testing from "concordat/testing";
import * as typeorm from "concordat/typeorm";

/** Compiles if a value of the first type fits where the second is expected. */
type Fits<_Actual extends Expected, Expected> = true;
/** Compiles if the library still accepts what applications pass, and knows each of its members. */
type Accepts<Now, _Then extends Now & Record<Exclude<keyof _Then, keyof Now>, never>> = true;
/** The same for options, all of which must stay optional. */
type Options<Now, Then> = Partial<Then> extends Now ? (keyof Then extends keyof Now ? true : false) : false;

type Level = "read uncommitted" | "read committed" | "repeatable read" | "serializable";
type Kind =
  | "conflict"
  | "second-call"
  | "missing-receipt"
  | "rollback-only"
  | "timeout"
  | "aborted"
  | "already-committed"
  | "unknown-outcome"
  | "no-transaction"
  | "cluster";
type Route = { incoming: "accept" | "require" | "ignore"; isolation: Level };
type Call = { deadline: number; signal: AbortSignal };
type Submit = Call & { id: string; timeout: number; name: string };
type Result = { id: string; onePhase: boolean; pending: string[]; results: Record<string, unknown> };
type Headers = Record<string, string>;
type Header = (name: string) => string | null | undefined;
type Target = { method: string; url: URL; headers: Headers };
type Wrap<Pool> = (pool: Pool, options?: concordat.PoolOptions) => Pool;

export type AllOptions = Fits<
  [
    Options<
      concordat.ClientOptions,
      { nodes: string[]; credentials: string; token: string; ca: string; signingKeys: string[] }
    >,
    Options<concordat.CallOptions, Call>,
    Options<concordat.SubmitOptions, Submit>,
    Options<
      concordat.TransactionOptions,
      Submit & { maxRetries: number; hold: boolean; isolation: Level; onePhaseCommit: boolean }
    >,
    Options<concordat.RouteOptions | adapter.RouteOptions, Route>,
    Options<
      concordat.ServiceOptions | adapter.ServiceOptions,
      Route & {
        routes: Record<string, Route>;
        signingKeys: string[];
        maxTimeout: number;
        serviceName: string;
        maxHolds: number;
      }
    >,
    Options<concordat.PoolOptions, { participant: string; strict: boolean }>,
    Options<testing.TestModeOptions, { forceRetry: boolean }>,
  ],
  true[]
>;

export type Inputs = [
  Fits<Level, concordat.IsolationLevel>,
  Fits<Kind, concordat.ErrorKind>,
  Accepts<concordat.Payload, { participant: string; payload: unknown }>,
  Accepts<adapter.RequestHead, { method: string; path: string; header: Header }>,
  Accepts<
    adapter.CallResponse<Date>,
    {
      value: Date;
      status: number;
      header: Header;
      text: () => string | Promise<string>;
      discard: () => void;
      bodyFailed?: () => boolean;
    }
  >,
  Accepts<
    adapter.OutgoingCall<Date>,
    Target & {
      signal?: AbortSignal;
      propagatesTrace?: boolean;
      send: (request: adapter.CallRequest) => Promise<adapter.CallResponse<Date>>;
      follow?: (next: Target, response: Date, count: number) => boolean;
    }
  >,
  Accepts<
    adapter.CustomPool<Date>,
    {
      driver: object;
      size: number;
      acquire: () => Promise<Date>;
      release: (connection: Date, discard: boolean) => void;
      exhausted: () => boolean;
    }
  >,
];

export type Outputs = [
  Fits<concordat.Run, { id: string; signal: AbortSignal }>,
  Fits<concordat.Result, Result>,
  Fits<
    Required<concordat.Outcome>,
    Result & { outcome: string; reason: { code?: string; participant?: string; message?: string } }
  >,
  Fits<
    Required<concordat.ConcordatError>,
    Error & { kind: string; id: string; reason: string; participant: string; statusCode: number }
  >,
  Fits<testing.TestMode, { payloads: concordat.Payload[]; disable: () => void }>,
  Fits<express.Middleware, import("express").RequestHandler>,
  Fits<Required<adapter.Reply>, { status: number; headers: Headers; body: string; holder: string }>,
  Fits<
    adapter.CallRequest,
    Target & { withBody: boolean; signal: AbortSignal; closeConnection: boolean; endsHold: boolean }
  >,
  Fits<
    adapter.JoinedPool<Date>,
    {
      acquire: () => Promise<Date> | undefined;
      release: (connection: Date, discard?: boolean) => boolean;
      drain: () => Promise<void> | undefined;
    }
  >,
  Fits<
    Required<adapter.IncomingRequest>,
    {
      reply: adapter.Reply;
      joined: boolean;
      holder: string;
      signal: AbortSignal;
      matched: object;
      run: <T>(work: () => T) => T;
      fail: () => void;
      cancel: (reason: unknown) => void;
      finish: (
        status: number,
        options?: { streaming?: boolean },
      ) => Promise<{ headers: Headers; replacement?: adapter.Reply }>;
    }
  >,
];

interface Shared {
  inTransaction: () => boolean;
  outside: <T>(work: () => T | PromiseLike<T>) => Promise<T>;
  waitForCallbacks: () => Promise<void>;
}

concordat satisfies Shared & {
  Client: new (
    options?: concordat.ClientOptions,
  ) => {
    transaction: <T>(
      work: (run: concordat.Run) => T | PromiseLike<T>,
      options?: concordat.TransactionOptions,
    ) => Promise<Result & { value: T }>;
    submit: (branches: concordat.Payload[], options?: concordat.SubmitOptions) => Promise<Result>;
    get: (id: string, options?: concordat.CallOptions) => Promise<concordat.Outcome>;
  };
  ConcordatError: new (kind: Kind, message: string) => Error;
  addBranch: (payload: concordat.Payload) => void;
  afterCommit: (callback: () => unknown) => Promise<unknown>;
  afterRollback: (callback: () => unknown) => void;
  createFetch: (options: { destinations: string[] }) => typeof fetch;
  fetch: typeof fetch;
  finishHolds: (timeout?: number) => Promise<void>;
  tolerateRefusedWork: () => void;
  independent: () => void;
  setRollbackOnly: () => void;
};

adapter satisfies Shared & {
  Service: new (
    options?: adapter.ServiceOptions,
  ) => {
    receive: (head: adapter.RequestHead) => adapter.IncomingRequest | Promise<adapter.IncomingRequest>;
    intercept: (head: adapter.RequestHead) => Promise<adapter.Reply> | undefined;
  };
  TRANSACTION_HEADER: "concordat-transaction";
  isOutside: () => boolean;
  registerClient: () => void;
  setRollbackOnly: () => void;
  joinPool: (pool: adapter.CustomPool<Date>, options?: concordat.PoolOptions) => adapter.JoinedPool<Date>;
  makeCall: <T>(describe: () => adapter.OutgoingCall<T>) => Promise<T> | undefined;
};

http satisfies {
  incomingOf: (req: IncomingMessage) => adapter.IncomingRequest | undefined;
  intercept: (service: adapter.Service, req: IncomingMessage, res: ServerResponse) => Promise<void> | undefined;
  serve: (service: adapter.Service, req: IncomingMessage, res: ServerResponse, handler: () => unknown) => Promise<void>;
};

express.middleware satisfies (options?: concordat.ServiceOptions) => express.Middleware;
fastify.plugin satisfies import("fastify").FastifyPluginAsync<concordat.ServiceOptions>;
koa.install satisfies (app: import("koa"), options?: concordat.ServiceOptions) => void;
testing.enableTestMode satisfies (options?: testing.TestModeOptions) => testing.TestMode;

axios.wrap satisfies (
  instance: import("axios").AxiosInstance,
  options?: { destinations: string[] },
) => import("axios").AxiosInstance;
knex.wrap satisfies Wrap<import("knex").Knex>;
mysql2.wrap satisfies Wrap<import("mysql2").Pool> & Wrap<import("mysql2/promise").Pool>;
pg.wrap satisfies Wrap<import("pg").Pool>;
prisma.wrap satisfies Wrap<{ $transaction: unknown }> & Wrap<{ transaction: unknown; runtime: unknown }>;
typeorm.wrap satisfies Wrap<import("typeorm").DataSource>;

// The logic shared by the wrappers for all connection pools.
//
// All of a request's work in a database must run in a single database transaction (the request's branch), and therefore
// on a single connection. The request's first checkout takes that connection from the real pool. Every checkout,
// including the first, returns a proxy for it. Outside a transaction, the application gets ordinary connections.

import { EventEmitter } from "node:events";
import type { Branch } from "../../branch/branch.js";
import type { Pool } from "../../branch/pool.js";
import { HoldSlots, type LimitedPool } from "../../hold/limits.js";
import type { LocalBranch } from "../../localtx/branch.js";
import { Session } from "../../localtx/session.js";
import { application } from "../../request/application.js";
import { pendingCallbacks } from "../../request/callback.js";
import { checkSender, context, waitForCallbacks } from "../../request/context.js";
import type { Request } from "../../request/request.js";
import { withoutContext } from "../../support/storage.js";
import { ConcordatError, JOB_ADVICE, named, namedText } from "../../wire/errors.js";
import { isParticipant } from "../../wire/names.js";
import { overridden, ownerOf, pooledConnections } from "../wrapped.js";
import { noteOrdinaryCheckout, noteOwner } from "./ordinary.js";
import "../packages/index.js";

export interface PoolOptions {
  /** The participant's name. Required only if the database is registered under several names. */
  participant?: string;
  /**
   * Rejects work that has lost its async context, and would therefore commit outside the transaction. A strict pool can
   * be used only in a transaction, in a request that went through the middleware, or inside `outside()`.
   */
  strict?: boolean;
}

/** The operations that the library needs from a database driver. */
export interface Driver<Connection extends EventEmitter> extends Pick<Pool<Connection>, "dialect" | "query" | "ahead"> {
  /** Returns the methods that override a connection's own methods during a run. The branch's begin may still change its connection. */
  methods(session: Session, connection: () => Connection): object;
}

/** Hooks to call before a pool's own methods. */
export interface JoinedPool<Connection> {
  /**
   * Returns a proxy for the connection of the request's branch. Returns undefined outside a transaction; in that case,
   * use the pool as usual. Rejects if the request has ended, or if the pool is strict and the context was lost.
   */
  acquire(): Promise<Connection> | undefined;
  /** Releases a proxy, or emulates closing it if `discard` is set. Returns false if `connection` is not a proxy. */
  release(connection: Connection, discard?: boolean): boolean;
  /**
   * Await this before closing the pool. It rolls back any transactions that are being held open between calls on the
   * pool's connections. It also waits for pending `afterCommit` and `afterRollback` callbacks, because the library
   * needs the pool to look up each transaction's outcome. Returns undefined if there is nothing to wait for.
   */
  drain(): Promise<void> | undefined;
}

export type Callback = (error: unknown, ...results: unknown[]) => void;

/** Creates the hooks through which a pool hands out proxy connections during a transaction. */
export function join<Connection extends EventEmitter>(
  driver: Driver<Connection>,
  pool: Pick<Pool<Connection>, "acquire" | "release" | "exhausted"> & { size?: number; events?: EventEmitter },
  { participant, strict }: PoolOptions,
): JoinedPool<Connection> {
  if (participant !== undefined && !isParticipant(participant)) {
    throw new TypeError(`participant must be 1 to 64 characters from [a-z0-9-], got "${participant}"`);
  }

  application.hasWrapped = true;

  // The interface through which branches use the real pool. Its methods run with an empty async context, because any
  // socket that they open would otherwise retain the current request's context permanently. `slots` limits the number
  // of connections that can be reserved for holds.
  const source: Pool<Connection> & LimitedPool = {
    ...driver,
    participant,
    slots: new HoldSlots(pool),
    async acquire() {
      const connection = await withoutContext(() => pool.acquire());
      noteOwner(connection, source, true);
      return connection;
    },
    release(connection: Connection, discard) {
      noteOwner(connection, source);
      withoutContext(() => pool.release(connection, discard));
    },
    exhausted: () => pool.exhausted(),
  };
  const sessions = new WeakMap<Connection, Session>();
  const listeners = pool.events && watchCheckouts(pool.events, source);
  const checkedOut = new WeakSet<Branch>();

  const createProxy = (request: Request, local: LocalBranch, site?: string): Connection => {
    const { branch } = local;
    request.turns.check();
    if (!branch.connection) throw branch.lost;

    // Suppose an `acquire` listener sets the tenant on each connection. The real pool sees only the branch's first
    // checkout. A second checkout would skip the listener and silently inherit the previous tenant.
    if (listeners?.sendStatements && checkedOut.has(branch)) {
      throw request.failures.fail(
        "rollback-only",
        named(
          "tenant-changed",
          "a listener for the pool's acquire or release event sends statements, but a transaction acquires one session " +
            "for all of its work; send them yourself after you take a connection, or once when the pool opens " +
            "it",
        ),
      );
    }
    checkedOut.add(branch);

    let connection = branch.connection as Connection;
    const session = new Session(local, (session) => checkSender(request, session));
    session.checkoutSite = site;
    const proxy = Object.assign(
      Object.create(connection),
      driver.methods(session, () => connection),
    );
    Reflect.apply(EventEmitter, proxy, []); // give the proxy its own listeners, separate from the connection's
    sessions.set(proxy, session);

    if (branch.begin !== "confirmed") {
      branch.call.afterReconnect.push(() => {
        connection = branch.connection as Connection;
        Object.setPrototypeOf(proxy, connection);
      });
    }
    return proxy;
  };

  return {
    acquire() {
      // The context is a Request during a transaction, "outside" for outside work, and otherwise undefined.
      const store = context();
      if (typeof store === "object") {
        const site = store.failures.survey?.locate();
        return store.branch(source).then((local) => createProxy(store, local, site));
      }
      noteOrdinaryCheckout(source, listeners !== undefined);
      if (store === "outside" || !strict) return undefined;

      const message = named(
        "context-lost",
        `the pool is strict, and this work belongs to no transaction or request; keep its context with AsyncResource.bind, and await it. ${JOB_ADVICE}`,
      );
      return Promise.reject(new ConcordatError("no-transaction", message));
    },

    release(connection, discard) {
      const session = sessions.get(connection);
      if (session) session.release(discard);
      else if (!listeners && connection) noteOwner(connection, source);
      return session !== undefined;
    },

    drain() {
      const holds = [...source.slots.holds];
      if (holds.length + pendingCallbacks.size === 0) return undefined;
      return Promise.all(holds.map((hold) => hold.drop())).then(waitForCallbacks);
    },
  };
}

/** Tracks the connections that a pool hands out, and detects `acquire` or `release` listeners that send statements. */
function watchCheckouts(pool: EventEmitter, source: Pool): { sendStatements: boolean } {
  const listeners = { sendStatements: false };
  const emit = overridden(pool, "emit");

  pool.emit = (event, ...args) => {
    if (event !== "acquire" && event !== "release") return emit(event, ...args);

    // The connection is the event's last argument. The patched driver counts its statements in `usage`.
    const usage = { statements: 0 };
    pooledConnections.set(args.at(-1), usage);
    noteOwner(args.at(-1), source);
    const hadListeners = emit(event, ...args);
    listeners.sendStatements ||= usage.statements > 0;
    return hadListeners;
  };
  return listeners;
}

/**
 * Throws if the application has overridden a pool method. The override would run only once per branch, rather than at
 * every checkout. Per-checkout logic, such as choosing a tenant, must therefore be added after the pool is wrapped.
 */
export function checkNotReplaced(pool: object, method: string): void {
  if (!Object.hasOwn(pool, method)) return;
  throw new TypeError(
    namedText(
      "tenant-changed",
      `the pool's ${method}() has been replaced, and a transaction would call the replacement only once; call wrap() ` +
        "before you replace it",
    ),
  );
}

/** Makes the method that closes a pool wait for `drain` first. */
export function drainBefore(pool: object, method: string, drain: () => Promise<void> | undefined): void {
  const owner = ownerOf(Object(pool), method);
  Reflect.set(pool, method, function (this: unknown, ...args: unknown[]) {
    const close = () => owner[method].apply(this, args);
    return drain()?.then(close) ?? close();
  });
}

/**
 * Passes a promise's result to a callback in the current context. The callback runs outside the promise chain, so that
 * if it throws, the result is an uncaught exception rather than a rejection.
 */
export function callBack<T>(promise: Promise<T>, callback: Callback, results: (value: T) => unknown[]): void {
  promise.then(
    (value) => process.nextTick(callback, null, ...results(value)),
    (error) => process.nextTick(callback, error),
  );
}

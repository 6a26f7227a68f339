// The adapter for Prisma 8, which shares no code with earlier versions. It does not batch queries, so it needs little
// more than a wrapped pool. See also drivers/prisma.ts.

import type { Pool } from "pg";
import { followTransaction } from "../request/callback.js";
import { current } from "../request/context.js";
import { checksCommit, outside } from "../support/storage.js";
import { namedText } from "../wire/errors.js";
import type { PoolOptions } from "./drivers/pool.js";
import { usageListeners } from "./drivers/prisma.js";
import { wrap as wrapPool } from "./pg.js";
import { checkVersion, hasVersion, unsupportedVersion } from "./versions.js";
import { markWrapped, overridden, wrapped } from "./wrapped.js";

/** A client, or the handle of one of its transactions. */
interface Transactor {
  transaction(work: (handle: Transactor) => unknown, ...options: unknown[]): Promise<unknown>;
}

interface Driver {
  /** Receives the pool, whether the application has supplied it or Prisma has created it from a URL. */
  connect(binding: { pool?: Pool }): Promise<void>;
}

export interface Prisma8 extends Transactor {
  stack: { driver?: { create(...args: unknown[]): Driver } };
  /** Creates the driver at the first call, and passes it the pool. That opens no connection. */
  runtime(): { verifyContractSignature?(): Promise<void> };
}

export function wrapPrisma8(prisma: Prisma8, options: PoolOptions): void {
  checkVersion("@prisma/orm-postgres");
  if (wrapped.has(prisma)) return;

  const runtime = startRuntime(prisma, options);
  if (!runtime.verifyContractSignature) throw unsupportedVersion("@prisma/orm-postgres");

  // Prisma reads the database's signature before the first query. In a branch, that read would fix the isolation level
  // too early. But a request that has a connection must not wait for a second one. If the database is down, the
  // second attempt lets the run report that.
  const verify = overridden(runtime, "verifyContractSignature") as () => Promise<void>;
  runtime.verifyContractSignature = () => (current()?.usedPool === false ? outside(verify).catch(verify) : verify());

  followTransactions(prisma, false);
  if (hasVersion("@prisma/orm-postgres", "8.1")) trustCommitCheck(prisma);
  markWrapped(prisma);
}

/** Starts the client's runtime with a driver that wraps its pool. A client without a URL gets that in `connect`. */
function startRuntime(prisma: Prisma8, options: PoolOptions): ReturnType<Prisma8["runtime"]> {
  const { stack } = prisma;
  const { driver: descriptor } = stack;
  if (!descriptor) throw unsupportedVersion("@prisma/orm-postgres");

  // Prisma would hold back an error of `connect` until the first query.
  let failure: unknown = new TypeError(
    namedText("cannot-wrap", "the Prisma client has been used already; call wrap() right after you create it"),
  );

  const create = (...args: unknown[]) => {
    failure = undefined;
    const driver = descriptor.create(...args);
    const connect = overridden(driver, "connect");
    driver.connect = (binding) => {
      try {
        return connectWrapped(binding.pool, options, () => connect(binding));
      } catch (error) {
        failure = error;
        throw error;
      }
    };
    return driver;
  };

  stack.driver = { ...descriptor, create };
  try {
    const runtime = prisma.runtime();
    if (failure) throw failure;
    return runtime;
  } finally {
    stack.driver = descriptor;
  }
}

function connectWrapped(pool: Pool | undefined, options: PoolOptions, connect: () => Promise<void>): Promise<void> {
  if (!pool)
    throw new TypeError(
      namedText("cannot-wrap", "wrap() needs a pool; give Prisma a url or a pg.Pool instead of a pg.Client"),
    );
  wrapPool(pool, options);

  const others = pool.listeners("release");
  const connected = connect();
  for (const listener of pool.listeners("release")) if (!others.includes(listener)) usageListeners.add(listener);
  return connected;
}

/** Prisma itself throws if a transaction's COMMIT rolls back, so that need not fail the run. */
function trustCommitCheck(prisma: Transactor): void {
  const begin = overridden(prisma, "transaction") as Transactor["transaction"];

  prisma.transaction = (work, ...options) => {
    if (!current()) return begin(work, ...options);
    const unchecked = (handle: Transactor) => checksCommit.run(false, work, handle); // it may use the pool directly
    return checksCommit.run(true, begin, unchecked, ...options);
  };
}

/** Makes `afterCommit` and `afterRollback` wait for `transaction()` when no Concordat transaction is active. */
function followTransactions(transactor: Transactor, isNested: boolean): Transactor {
  const begin = overridden(transactor, "transaction") as (...args: unknown[]) => Promise<unknown>;

  transactor.transaction = (work, ...options) => {
    const followed = (handle: Transactor) => work(followTransactions(handle, true));
    return followTransaction(begin, [followed, ...options], isNested);
  };
  return transactor;
}

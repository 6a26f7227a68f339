// The Prisma adapter. It wraps the `pg` pool underneath Prisma, and keeps the queries of different requests apart.
//
// Prisma 7 batches some operations issued in the same tick, and sends the batch in the async context of the first one.
// One request could therefore read or write in another request's transaction. No public extension point controls this,
// so this file uses Prisma 7 internals to give each request its own batches. prisma8.ts has the adapter for Prisma 8.

import type { Pool } from "pg";
import { followTransaction } from "../request/callback.js";
import { context } from "../request/context.js";
import type { Request } from "../request/request.js";
import { namedText } from "../wire/errors.js";
import type { PoolOptions } from "./drivers/pool.js";
import { noteWrappedClient } from "./drivers/prisma.js";
import { wrap as wrapPool } from "./pg.js";
import { type Prisma8, wrapPrisma8 } from "./prisma8.js";
import { checkVersion, unsupportedVersion } from "./versions.js";
import { markWrapped, ownerOf } from "./wrapped.js";

/** The internal Prisma class that collects operations into batches. */
interface DataLoader {
  options?: object;
  request(operation: unknown): Promise<unknown>;
}

interface PrismaInternals {
  _clientVersion?: string;
  _engineConfig?: { adapter?: { externalPool?: Pool | null } };
  _requestHandler?: { dataloader?: DataLoader };
}

/**
 * Makes a Prisma client, including its pool and all its extensions, participate in transactions, and returns the same
 * client. Wrapping a client twice has no effect.
 *
 * @example
 * const db = wrap(postgres({ contract, url })); // Prisma 8
 * const prisma = wrap(new PrismaClient({ adapter: new PrismaPg(new pg.Pool(config)) })); // Prisma 7
 *
 * @throws {TypeError} if the version is not Prisma 7 or 8, if the client has no `pg` pool, or if a client of Prisma 8
 * has been used already
 */
export function wrap<Prisma extends { $transaction: unknown } | { transaction: unknown; runtime: unknown }>(
  prisma: Prisma,
  options: PoolOptions = {},
): Prisma {
  if (!("$transaction" in prisma) && "stack" in prisma) wrapPrisma8(prisma as Prisma & Prisma8, options);
  else wrapPrisma7(prisma as { $transaction: unknown }, options);
  return prisma;
}

function wrapPrisma7(prisma: { $transaction: unknown }, options: PoolOptions): void {
  const { _clientVersion: version, _engineConfig: config, _requestHandler: handler } = prisma as PrismaInternals;
  const original = handler?.dataloader;
  checkVersion("@prisma/client", version);
  if (!version || !handler || !original?.options) throw unsupportedVersion("@prisma/client", version);

  const pool = config?.adapter?.externalPool;
  if (!pool)
    throw new TypeError(
      namedText("cannot-wrap", "wrap() needs Prisma's pool; create the adapter with new PrismaPg(new pg.Pool(config))"),
    );
  wrapPool(pool, options);
  if (!markWrapped(handler)) return;
  noteWrappedClient(pool);

  // Make `afterCommit` and `afterRollback` wait for the enclosing $transaction() when no Concordat transaction is
  // active. A nested $transaction() creates only a savepoint. Nesting can be detected because the client that Prisma
  // provides inside a transaction has no $connect method.
  const owner = ownerOf(prisma, "$transaction");
  prisma.$transaction = function (this: { $connect?: unknown }, ...args: unknown[]) {
    return followTransaction(owner.$transaction.bind(this), args, !this.$connect);
  };

  // Use one loader for each request in a transaction, one for outside work, and the original for everything else.
  const createLoader = (): DataLoader => Reflect.construct(original.constructor, [original.options]);
  const outsideLoader = createLoader();
  const loaders = new WeakMap<Request, DataLoader>();

  handler.dataloader = {
    options: original.options,
    request(operation) {
      const store = context();
      if (!store) return original.request(operation);
      if (store === "outside") return outsideLoader.request(operation);

      const loader = loaders.get(store) ?? createLoader();
      loaders.set(store, loader);

      // The operation may not have reached the pool yet, so track it to keep the request from ending first.
      return store.turns.track(loader.request(operation));
    },
  };
}

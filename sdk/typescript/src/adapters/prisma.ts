// Prisma collects some operations of one tick, and sends all of them in the context of the first. A request could so
// read or write in the transaction of another. No public extension point controls that, so this file uses private
// parts of Prisma 7 to give each request its own batches.

import type { Pool } from "pg";
import { followTransaction } from "../request/callback.js";
import { context } from "../request/context.js";
import type { Request } from "../request/request.js";
import type { PoolOptions } from "./drivers/pool.js";
import { wrap as wrapPool } from "./pg.js";
import { checkVersion, unsupportedVersion } from "./versions.js";
import { markWrapped } from "./wrapped.js";

interface DataLoader {
  options?: object;
  request(operation: unknown): Promise<unknown>;
}

interface PrivateParts {
  _clientVersion?: string;
  _engineConfig?: { adapter?: { externalPool?: Pool | null } };
  _requestHandler?: { dataloader?: DataLoader };
}

/**
 * Makes a Prisma client, its pool and all its extensions take part in transactions, and returns it. A second call with
 * the same client does nothing.
 *
 * @example
 * const prisma = wrap(new PrismaClient({ adapter: new PrismaPg(new pg.Pool(config)) }));
 *
 * @throws {TypeError} unless it is Prisma 7, and its adapter was given a pool of `pg`
 */
export function wrap<Prisma extends { $transaction: unknown }>(prisma: Prisma, options: PoolOptions = {}): Prisma {
  const { _clientVersion: version, _engineConfig: config, _requestHandler: handler } = prisma as PrivateParts;
  const original = handler?.dataloader;
  checkVersion("@prisma/client", version);
  if (!version || !handler || !original?.options) throw unsupportedVersion("@prisma/client", version);

  const pool = config?.adapter?.externalPool;
  if (!pool)
    throw new TypeError("wrap() needs Prisma's pool; create the adapter with new PrismaPg(new pg.Pool(config))");
  wrapPool(pool, options);
  if (!markWrapped(handler)) return prisma;

  // Outside a run, the callbacks inside $transaction() wait for its end. The client of a transaction has no $connect.
  const begin = prisma.$transaction as (...args: unknown[]) => Promise<unknown>;
  prisma.$transaction = function (this: { $connect?: unknown }, ...args: unknown[]) {
    return followTransaction(begin.bind(this), args, !this.$connect);
  };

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
      return store.turns.track(loader.request(operation));
    },
  };
  return prisma;
}

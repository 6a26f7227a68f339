// What a wrapped pg pool does when Prisma uses it. Prisma shows itself by the listeners that it adds to the pool.
//
// Prisma 7 mixes the queries of different requests unless its client is wrapped, so the pool refuses transactions then.
//
// Prisma 8 keeps records by connection object, but each checkout in a transaction returns a new proxy. To Prisma, that
// is a connection of unknown age, which it may evict, and which still lacks the setting DateStyle. Changing a setting
// would cost a round trip for each statement, and keep the request's other checkouts from sharing the session.

import type { Client, Pool, QueryConfig, QueryResult } from "pg";
import { current } from "../../request/context.js";
import { processWide } from "../../support/globals.js";
import { named } from "../../wire/errors.js";

/** The number of wrapped Prisma 7 clients on each pool. */
const wrappedClients = processWide("prismaClients", new WeakMap<Pool, number>());

/** The listeners with which wrapped Prisma 8 clients note that a connection has been used. */
export const usageListeners = processWide("prismaListeners", new WeakSet<object>());

/** The value of DateStyle on each real connection, as PostgreSQL has last reported it. */
const dateStyles = new WeakMap<Client, string>();

/** The statement that Prisma 8 sends on each connection that it has not seen before. */
const PRISMA_SETTING = "SELECT set_config($1, $2, false)";
/** The library's own form of it, which does not depend on the search path. */
const SET_DATE_STYLE = { text: "SELECT pg_catalog.set_config($1, $2, false)", values: ["DateStyle", "ISO"] };

export function noteWrappedClient(pool: Pool): void {
  wrappedClients.set(pool, (wrappedClients.get(pool) ?? 0) + 1);
}

/** Fails the current run, and returns a rejection, if a Prisma 7 client that is not wrapped uses the pool. */
export function refuseUnwrappedClient(pool: Pool): Promise<never> | undefined {
  const request = current();
  if (!request || request.ended) return undefined;

  // Each client adds one such listener before its first query. Its message survives a minifier.
  const clients = pool
    .listeners("error")
    .filter((listener) => /Error from idle pool client.*onPoolError/s.test(String(listener)));
  if (clients.length <= (wrappedClients.get(pool) ?? 0)) return undefined;

  const failure = request.failures.fail(
    "rollback-only",
    named(
      "not-wrapped",
      "a Prisma client that is not wrapped uses this pool, and could send one request's queries in another's " +
        "transaction; pass every PrismaClient on the pool to wrap() from concordat/prisma",
    ),
  );
  return Promise.reject(failure);
}

/** Returns the pool's listeners that belong to Prisma 8, whether or not its client is wrapped. */
function prisma8Listeners(pool: Pool) {
  return pool
    .listeners("release")
    .filter((listener) => usageListeners.has(listener) || String(listener).includes("this.#lastUsed.set("));
}

/** Sets DateStyle as Prisma 8 would, once for each connection. Call this before a branch, which could roll it back. */
export function withDateStyle<C extends Client>(pool: Pool, checkout: Promise<C>): Promise<C> {
  return prisma8Listeners(pool).length > 0 ? checkout.then(setDateStyle) : checkout;
}

async function setDateStyle<C extends Client>(client: C): Promise<C> {
  // A pool that Prisma has created passes the setting when it connects.
  const { options = "" } = Object(client).connectionParameters ?? {};
  if (hasIsoDates(client) || options.includes("DateStyle=ISO")) return client;

  // If the connection is broken, leave it to the branch to notice that.
  const ignore = () => {};
  client.on("error", ignore);
  try {
    await client.query(SET_DATE_STYLE);
    if (!dateStyles.has(client)) followDateStyle(client);
    dateStyles.set(client, "ISO");
  } catch {
  } finally {
    client.off("error", ignore);
  }
  return client;
}

function followDateStyle(client: Client): void {
  client.connection?.on("parameterStatus", ({ parameterName, parameterValue }) => {
    if (parameterName === "DateStyle") dateStyles.set(client, parameterValue);
  });
}

const hasIsoDates = (client: Client) => dateStyles.get(client)?.startsWith("ISO") ?? false;

/** Makes Prisma 8 take a proxy for a connection that is in use already. */
export function introduced<C extends Client>(pool: Pool, checkout?: Promise<C>): Promise<C> | undefined {
  if (!checkout) return undefined;

  const listeners = prisma8Listeners(pool);
  return listeners.length > 0 ? checkout.then((proxy) => introduce(proxy, listeners)) : checkout;
}

function introduce<C extends Client>(proxy: C, listeners: ReturnType<typeof prisma8Listeners>): C {
  for (const listener of listeners) listener(undefined, proxy);

  const query = proxy.query as (...args: unknown[]) => unknown;
  return Object.assign(proxy, {
    query(...args: unknown[]) {
      const { text, values } = Object(args[0]) as QueryConfig;
      const isSetting = args.length === 1 && text === PRISMA_SETTING && String(values) === "DateStyle,ISO";
      if (!isSetting || !hasIsoDates(Object.getPrototypeOf(proxy))) return query.apply(proxy, args);

      return Promise.resolve<QueryResult>({ command: "SELECT", rowCount: 0, oid: 0, rows: [], fields: [] });
    },
  });
}

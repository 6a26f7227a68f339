// What the patched drivers do before a statement outside any transaction. Most statements pay for two short tests.

import type { Syntax } from "../../branch/dialect.js";
import type { Pool } from "../../branch/pool.js";
import type { Query } from "../../branch/query.js";
import { markedConnections, namesSessionLock } from "../../branch/session-locks.js";
import type { OrdinaryConnection } from "../../localtx/ordinary-waits.js";
import { ordinaryWaits } from "../../request/context.js";
import { recordStatement, surveyFile } from "../../request/survey.js";
import { processWide } from "../../support/globals.js";
import { withoutContext } from "../../support/storage.js";
import { site } from "../../wire/survey.js";
import { pooledConnections } from "../wrapped.js";

const OPENING = /^\s*(begin|(start|set)\s+transaction)\b/i;

/** The present use of a driver's connection. */
class Use {
  /** The wrapped pool that it comes from, if that is known. */
  pool?: Pool;
  isBranch = false;
  /** The BEGIN and SET TRANSACTION statements since the last other one. */
  opening?: string[];
  /** While a read waits, the application's work that must follow that wait, in order. */
  held?: (() => void)[];
  /** The library is calling the driver on behalf of a wait. */
  isWaitSending = false;
}

const uses = processWide("uses", new WeakMap<object, Use>());
const useOf = (connection: object) => uses.getOrInsertComputed(connection, () => new Use());

/** In a survey, the line that has last taken a connection outside a transaction. */
let checkoutSite = "";

/** Records that a pool has handed out or taken back a connection. */
export function noteOwner(connection: object, pool: Pool, isBranch = false): void {
  Object.assign(useOf(connection), { pool, isBranch, opening: undefined });
}

/** Called before a checkout outside a transaction. `isVisible` means that `noteOwner` will follow. */
export function noteOrdinaryCheckout(pool: Pool, isVisible: boolean): void {
  const waits = ordinaryWaits();
  if (waits && !isVisible) waits.latestPool = pool;
  if (surveyFile()) checkoutSite = site();
}

/** Records that a connection runs a command whose text is unknown, so that its transaction may no longer be empty. */
export function noteUnseen(connection: object): void {
  const use = uses.get(connection);
  if (use) use.opening = undefined;
}

/** Returns the queue in which the application's work on a connection must be put, if a read is waiting there. */
export function heldOn(connection: object): (() => void)[] | undefined {
  const use = uses.get(connection);
  return use?.isWaitSending ? undefined : use?.held;
}

type Details = Omit<OrdinaryConnection, "query" | "opening">;

/**
 * Records a statement that is about to reach a driver. If it must wait, returns a function that starts the wait. The
 * statement must then go into `heldOn`. `before` is called at the end of the wait, before that queue is emptied.
 *
 * `mayOpen` is false if a BEGIN could leave earlier work in the transaction.
 */
export function noteOrdinary(
  connection: object,
  syntax: Syntax,
  text: string,
  mayOpen = true,
): ((details: Details, before?: () => void) => void) | undefined {
  const use = useOf(connection);
  if (use.isBranch || use.isWaitSending) return undefined;

  if (namesSessionLock(text)) markedConnections.add(connection);
  if (use.pool || pooledConnections.has(connection)) recordStatement(text, syntax, checkoutSite);

  const { opening } = use;
  use.opening = (opening || mayOpen) && OPENING.test(text) ? [...(opening ?? []), text] : undefined;

  const waits = ordinaryWaits();
  const pool = use.pool ?? waits?.latestPool;
  const wait = pool?.dialect.syntax === syntax && !use.held ? waits?.plan(pool, text) : undefined;
  if (!pool || !wait) return undefined;

  const send = <T>(work: () => T): T => {
    use.isWaitSending = true;
    try {
      return withoutContext(work);
    } finally {
      use.isWaitSending = false;
    }
  };
  const query: Query = (sql, options) => send(() => pool.query(connection as never, sql, options));

  return ({ sendAs, ...details }, before) => {
    const held: (() => void)[] = [];
    use.held = held;
    void wait({ ...details, query, opening: opening ?? [], sendAs: sendAs && ((sql) => send(() => sendAs(sql))) }).then(
      () => {
        use.held = undefined;
        before?.();
        for (const work of held) work();
      },
    );
  };
}

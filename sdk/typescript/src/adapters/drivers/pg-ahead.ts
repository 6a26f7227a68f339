// Sends the library's SQL in front of the next query of a pg client, in that query's round trip.
//
// pg ends every query with a Sync message, after which the server carries on despite an error. A statement queued behind
// a failed BEGIN would then commit by itself. So the library writes its statements to the client's connection, as
// pg-cursor does, but without a Sync. After an error, the server skips everything up to the Sync of the next query.
//
// That query goes through `client.query` unchanged, so tracers see it as usual. The client never sees the responses to
// the library's statements, except for an error, which it takes for that of the skipped query.

import type { Client } from "pg";
import type { AheadOutcome } from "../../branch/query.js";

/** The responses to a statement that is not described, other than its completion. */
const SKIPPED = new Set<string | symbol>(["parseComplete", "bindComplete", "dataRow"]);
const FAILURES = new Set<string | symbol>(["errorMessage", "error", "end"]);

interface ClientState {
  readyForQuery?: boolean;
  pipeline?: boolean;
  connectionParameters?: { query_timeout?: unknown };
}

/**
 * Reports whether the client is idle, and speaks the protocol itself, which pg-native does not. Its own timeout for all
 * queries would not cover the library's statements.
 */
export function canSendAhead(client: Client & ClientState): boolean {
  const isIdle = client.readyForQuery === true && !client.pipeline;
  return isIdle && typeof client.connection?.stream?.cork === "function" && !client.connectionParameters?.query_timeout;
}

/** Reports whether pg sends a query with the extended protocol, and with a Sync directly after it. */
export function endsWithSync(config: unknown, values: unknown): boolean {
  return Array.isArray(values) && values.length > 0 && !Object(config).rows;
}

export function sendAhead({ connection }: Client, statements: readonly string[], outcome: AheadOutcome): void {
  const { emit, stream } = connection;
  let remaining = statements.length;

  connection.emit = (event: string | symbol, ...args: unknown[]): boolean => {
    if (SKIPPED.has(event)) return true;
    if (event === "commandComplete") {
      if (--remaining > 0) return true;
      connection.emit = emit;
      outcome.succeeded();
      return true;
    }

    if (FAILURES.has(event)) {
      connection.emit = emit;
      outcome.failed(args[0]);
    }
    return emit.call(connection, event, ...args);
  };

  stream.cork();
  queueMicrotask(() => stream.uncork());
  for (const text of statements) {
    connection.parse({ name: "", text, types: [] }, true);
    connection.bind({}, true);
    connection.execute({}, true);
  }

  // The server would hold the responses back until the query has ended. If the connection broke before that, the library
  // could not tell that the branch had begun.
  connection.flush();
}

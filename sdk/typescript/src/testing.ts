import { TestCluster } from "./caller/testmode.js";
import type { Payload } from "./request/context.js";
import { globals } from "./support/globals.js";

export interface TestModeOptions {
  /**
   * Rolls back the first run of every transaction that may retry, after its function has returned, and runs it again.
   * That exposes side effects which belong in `afterCommit`.
   */
  forceRetry?: boolean;
}

export interface TestMode {
  /** The payloads of the transactions that have committed, in order. */
  readonly payloads: Payload[];
  disable(): void;
}

/**
 * Lets all clients and services of this process work without a cluster, an agent or a key. Call it before you create
 * them: in a setup file, or in a module that you import before your application.
 *
 * A run is then an ordinary transaction in each database, or a savepoint if the pool's connection is in the test's own
 * transaction. Calls carry no header and need no receipts, so what a service does is not rolled back.
 */
export function enableTestMode({ forceRetry = false }: TestModeOptions = {}): TestMode {
  const previous = globals.testCluster;
  const cluster = new TestCluster(forceRetry);
  globals.testCluster = cluster;

  return {
    payloads: cluster.payloads,
    disable() {
      if (globals.testCluster === cluster) globals.testCluster = previous;
    },
  };
}

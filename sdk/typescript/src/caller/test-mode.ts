// Test mode, which lets an application test its transactional code without a cluster. An in-memory fake takes the
// cluster's place, and commits every transaction whose function succeeds. It records the payloads from `addBranch` and
// `submit` for the test to inspect, instead of sending them to participants.

import type { Payload } from "../cluster/submit.js";
import { application } from "../request/application.js";
import { processWide } from "../support/globals.js";
import { ConcordatError, named } from "../wire/errors.js";
import { randomName } from "../wire/names.js";
import type { Coordinator, Decision, Outcome, RunPlan } from "./transaction.js";

/** Simulates the cluster in memory, for test mode. */
export class TestCluster implements Coordinator {
  readonly role = "test";
  readonly payloads: Payload[] = [];
  readonly #committed = new Set<string>();

  constructor(readonly forceRetry: boolean) {}

  async begin({ id = `test-${randomName(20)}`, onlyPayloads }: RunPlan): Promise<Decision> {
    const repeated = this.#committed.has(id);
    if (repeated && !onlyPayloads) {
      throw new ConcordatError(
        "already-committed",
        named("already-committed", `another call has already committed ${id}`),
        {
          id,
        },
      );
    }

    return {
      id,
      run: randomName(15),
      rollBack: (request) => request.rollBack().then(() => false),
      commit: async (request) => {
        await request.commit();
        this.#committed.add(id);
        if (!repeated) this.payloads.push(...request.effects.payloads);
        return { id, onePhase: false, pending: [], results: {} };
      },
    };
  }

  async get(id: string): Promise<Outcome> {
    if (this.#committed.has(id)) return { id, outcome: "COMMIT", onePhase: false, pending: [], results: {} };
    throw new ConcordatError("cluster", named("not-found", `transaction ${id} was not found`), {
      id,
      reason: "NOT_FOUND",
    });
  }
}

/** `cluster` is set while test mode is enabled. */
export const testMode = processWide<{ cluster?: TestCluster }>("testMode", {});

function setTestCluster(cluster: TestCluster | undefined): void {
  testMode.cluster = cluster;
  application.isInTestMode = cluster !== undefined;
}

export interface TestModeOptions {
  /**
   * Rolls back the first run of every retryable transaction after its function returns, and then retries it. This
   * exposes side effects that belong in `afterCommit`.
   */
  forceRetry?: boolean;
}

export interface TestMode {
  /** The payloads of the transactions that have committed, in order. */
  readonly payloads: Payload[];
  disable(): void;
}

/**
 * Enables test mode, in which all clients and services in this process work without a cluster, an agent or a signing
 * key. Call it before creating them, in a setup file or in a module that you import before your application.
 *
 * In test mode, a run uses an ordinary transaction in each database, or a savepoint if the test has already opened a
 * transaction on the pool's connection. The pools must connect to real PostgreSQL, MariaDB or MySQL databases.
 *
 * Outgoing calls carry no transaction header and need no receipts, so work done by other services is not rolled back. A
 * request made with the framework's test client joins the current run. See docs/guides/testing.md for the differences
 * from production.
 */
export function enableTestMode({ forceRetry = false }: TestModeOptions = {}): TestMode {
  const previous = testMode.cluster;
  const cluster = new TestCluster(forceRetry);
  setTestCluster(cluster);

  return {
    payloads: cluster.payloads,
    disable() {
      if (testMode.cluster === cluster) setTestCluster(previous);
    },
  };
}

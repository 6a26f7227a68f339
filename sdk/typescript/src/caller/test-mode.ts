import type { Payload } from "../cluster/submit.js";
import { application } from "../request/application.js";
import { processWide } from "../support/globals.js";
import { ConcordatError } from "../wire/errors.js";
import { randomName } from "../wire/names.js";
import type { Coordinator, Decision, Outcome, RunPlan } from "./transaction.js";

/** Takes the place of the cluster in test mode. */
export class TestCluster implements Coordinator {
  readonly role = "test";
  readonly payloads: Payload[] = [];
  readonly #committed = new Set<string>();

  constructor(readonly forceRetry: boolean) {}

  async begin({ id = `test-${randomName(20)}`, onlyPayloads }: RunPlan): Promise<Decision> {
    const repeated = this.#committed.has(id);
    if (repeated && !onlyPayloads) {
      throw new ConcordatError("already-committed", `another call has committed ${id}`, { id });
    }

    return {
      id,
      rollBack: (request) => request.rollBack(),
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
    throw new ConcordatError("cluster", `transaction ${id} was not found`, { id, reason: "NOT_FOUND" });
  }
}

/** The cluster is set in test mode. */
export const testMode = processWide<{ cluster?: TestCluster }>("testMode", {});

function setTestCluster(cluster: TestCluster | undefined): void {
  testMode.cluster = cluster;
  application.isInTestMode = cluster !== undefined;
}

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
 * transaction. Calls carry no header and need no receipts, so what a service does is not rolled back. A request of
 * the framework's test client joins the run in which it is made. The pools must be real ones, of PostgreSQL, MariaDB or
 * MySQL. docs/guides/testing.md says how the mode differs from production.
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

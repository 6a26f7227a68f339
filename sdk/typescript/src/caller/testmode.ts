import type { Payload } from "../request/context.js";
import { ConcordatError } from "../wire/errors.js";
import { randomName } from "../wire/names.js";
import type { Coordinator, Decision, Outcome, RunPlan } from "./retry.js";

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
        if (!repeated) this.payloads.push(...request.payloads);
        return { id, pending: [], results: {} };
      },
    };
  }

  async get(id: string): Promise<Outcome> {
    if (this.#committed.has(id)) return { id, outcome: "COMMIT", pending: [], results: {} };
    throw new ConcordatError("cluster", `transaction ${id} was not found`, { id, reason: "NOT_FOUND" });
  }
}

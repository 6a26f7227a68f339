// The public API for starting transactions. `transaction` runs application code and retries it after a conflict; each
// execution is called a run. `submit` runs no application code, and instead sends the cluster a description of each
// participant's work (a payload). Both use the retry loop in retry.ts.

import type { KeyObject } from "node:crypto";
import { checkIsolation, isStricter } from "../branch/isolation.js";
import { Cluster } from "../cluster/client.js";
import type { ClusterOptions } from "../cluster/credentials.js";
import { fromEnvironment } from "../cluster/options.js";
import type { Payload } from "../cluster/submit.js";
import { Transport } from "../cluster/try.js";
import { addBranch, current } from "../request/context.js";
import { REFUSALS } from "../request/serializable.js";
import { duration, within } from "../support/time.js";
import { named, namedText } from "../wire/errors.js";
import { checkId } from "../wire/names.js";
import { loadSigningKeys } from "../wire/signing.js";
import { ClusterCoordinator } from "./commit.js";
import { Unreported } from "./counts.js";
import { Limiter } from "./limiter.js";
import { LockWaits } from "./lock-timeout.js";
import { callSite } from "./report.js";
import { DEFAULT_DEADLINE, MAX_DEADLINE, Transaction } from "./retry.js";
import { testMode } from "./test-mode.js";
import type {
  CallOptions,
  Coordinator,
  Outcome,
  Result,
  RunPlan,
  SubmitOptions,
  TransactionOptions,
  Work,
} from "./transaction.js";

/** If `nodes` is omitted, the connection options default to the CONCORDAT_* environment variables. */
export interface ClientOptions extends Partial<ClusterOptions> {
  /** The keys shared with services, each at least 32 characters long. Defaults to CONCORDAT_SIGNING_KEYS. */
  signingKeys?: readonly string[];
}

/** Runs transactions. One client is enough for a process, and its idle connections do not keep the process alive. */
export class Client {
  readonly #options: ClusterOptions;
  readonly #signingKey?: KeyObject;
  readonly #limiter = new Limiter();
  readonly #unreported = new Unreported();
  readonly #lockWaits = new LockWaits();
  readonly #warned = new Set<string>();
  #cluster?: ClusterCoordinator;

  /** Validates the options and credentials, without connecting. Both may be omitted in test mode. */
  constructor({ nodes, signingKeys, ...access }: ClientOptions = {}) {
    this.#options = { ...(nodes ? { nodes } : fromEnvironment()), ...access };
    this.#signingKey = loadSigningKeys(signingKeys)[0];
    this.#coordinator();
  }

  #coordinator(): Coordinator {
    if (testMode.cluster) return testMode.cluster;

    this.#cluster ??= new ClusterCoordinator(new Cluster(new Transport(this.#options)), this.#unreported);
    return this.#cluster;
  }

  #execute<T>(work: Work<T>, options: RunPlan): Promise<Result & { value: T }> {
    const client = {
      coordinator: this.#coordinator(),
      limiter: this.#limiter,
      unreported: this.#unreported,
      lockWaits: this.#lockWaits,
      warned: this.#warned,
      signingKey: this.#signingKey,
    };
    return new Transaction(client, work, options).execute();
  }

  /**
   * Runs `work` in a transaction. Its statements on wrapped pools, its calls through this library's `fetch`, and its
   * payloads from `addBranch` either all commit or all roll back.
   *
   * The promise resolves once every branch has committed, so that the next read sees the writes. If that takes more
   * than about 5 s, it resolves anyway, and lists the remaining participants in `pending`.
   *
   * If `work` throws, the transaction is rolled back and the error is rethrown. After a conflict, `work` runs again
   * only if `maxRetries` allows that. Defer other side effects with `afterCommit`.
   *
   * If a transaction is already active, `work` joins it, and any error that `work` throws makes that transaction
   * `rollback-only`.
   *
   * @throws {ConcordatError} if the transaction fails. If `work` threw as well, its error is the `cause`.
   */
  async transaction<T>(work: Work<T>, options: TransactionOptions = {}): Promise<Result & { value: T }> {
    const { isolation } = options;
    checkIsolation(isolation);
    const request = current();
    if (!request) {
      const label = options.name || work.name || callSite(Client.prototype.transaction);
      return this.#execute(work, { ...options, label, onlyPayloads: false });
    }

    // A transaction is already active, so join it. Reject any option that only the outermost function can set.
    request.checkOpen();
    const { id, signal } = request;
    try {
      if ((options.id ?? id) !== id) {
        throw new TypeError(
          namedText(
            "wrong-context",
            "a nested transaction joins the run, so it cannot choose the id; remove it, or use outside() if this " +
              "function may commit independently",
          ),
        );
      }
      if (options.hold && request.failures.holdMode === "not asked" && request.role !== "test") {
        throw request.failures.fail(
          "rollback-only",
          named(
            "wrong-context",
            "a nested transaction has the hold option, but joins one without it; give the outermost transaction that " +
              "option",
          ),
        );
      }
      if (isolation === "serializable" && !request.serializable) {
        throw request.failures.fail("rollback-only", REFUSALS.nested);
      }
      if (isolation && (!request.isolation || isStricter(isolation, request.isolation)))
        request.setIsolation(isolation);

      return { id, onePhase: false, pending: [], results: {}, value: await work({ id, signal }) };
    } catch (cause) {
      request.failures.failNestedFunction(cause);
      throw cause;
    }
  }

  /**
   * Atomically commits payloads for 1 to 64 participants. Repeating the call with the same id and payloads reports the
   * original outcome. Throws inside a transaction, because the payloads would commit separately.
   *
   * @throws {ConcordatError} `aborted` if a participant rejects its payload
   */
  async submit(branches: Payload[], options: SubmitOptions = {}): Promise<Result> {
    if (current())
      throw new Error(
        namedText(
          "wrong-context",
          "Submit inside a run would commit independently; use addBranch(), or outside() if it may commit " +
            "independently",
        ),
      );
    if (branches.length === 0) throw new RangeError("Submit needs 1 to 64 branches, got none");

    const addAll = () => branches.forEach(addBranch);
    const label = options.name || "submit";
    const { id, pending, results } = await this.#execute(addAll, { ...options, label, onlyPayloads: true });
    return { id, onePhase: false, pending, results };
  }

  /**
   * Looks up a transaction's outcome. The cluster has no log entry for a run that:
   *
   * - rolled back before requesting a commit,
   * - was read-only, or
   * - used one-phase commit.
   *
   * @throws {ConcordatError} `cluster` with the reason NOT_FOUND if the id is unknown. This does not prove a rollback,
   * because a delayed commit request may still arrive.
   */
  async get(id: string, { deadline = DEFAULT_DEADLINE, signal }: CallOptions = {}): Promise<Outcome> {
    checkId(id);
    const coordinator = this.#coordinator();
    return within(duration("deadline", deadline, MAX_DEADLINE), signal, (signal) => coordinator.get(id, signal));
  }
}

import { checkIsolation, isStricter } from "../branch/isolation.js";
import { Cluster } from "../cluster/client.js";
import type { ClusterOptions } from "../cluster/credentials.js";
import type { Payload } from "../cluster/submit.js";
import { Transport } from "../cluster/try.js";
import { addBranch, current } from "../request/context.js";
import { REFUSALS } from "../request/serializable.js";
import { duration, within } from "../support/time.js";
import { checkId } from "../wire/names.js";
import { loadSigningKeys } from "../wire/signing.js";
import { ClusterCoordinator } from "./commit.js";
import { LockTimeouts } from "./lock-timeout.js";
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

/** Without `nodes`, the CONCORDAT_* variables are the defaults for reaching the cluster. */
export interface ClientOptions extends Partial<ClusterOptions> {
  /** The keys shared with services, each of at least 32 characters. The default is CONCORDAT_SIGNING_KEYS. */
  signingKeys?: readonly string[];
}

function fromEnvironment({ env } = process): ClusterOptions {
  const nodes = env.CONCORDAT_HTTP_NODES?.match(/[^,\s]+/g) ?? [];
  return { nodes, credentials: env.CONCORDAT_CREDENTIALS, token: env.CONCORDAT_TOKEN, ca: env.CONCORDAT_CA };
}

/** Begins and commits transactions. A process needs one. Its idle connections do not keep the process alive. */
export class Client {
  readonly #options: ClusterOptions;
  readonly #signingKey?: string;
  readonly #lockTimeouts = new LockTimeouts();
  readonly #warned = new Set<string>();
  #cluster?: ClusterCoordinator;

  /** It checks the options and the credentials, but does not connect. In test mode it needs neither. */
  constructor({ nodes, signingKeys, ...access }: ClientOptions = {}) {
    this.#options = { ...(nodes ? { nodes } : fromEnvironment()), ...access };
    this.#signingKey = loadSigningKeys(signingKeys)[0];
    this.#coordinator();
  }

  #coordinator(): Coordinator {
    if (testMode.cluster) return testMode.cluster;

    this.#cluster ??= new ClusterCoordinator(new Cluster(new Transport(this.#options)));
    return this.#cluster;
  }

  #execute<T>(work: Work<T>, options: RunPlan): Promise<Result & { value: T }> {
    const client = {
      coordinator: this.#coordinator(),
      lockTimeouts: this.#lockTimeouts,
      warned: this.#warned,
      signingKey: this.#signingKey,
    };
    return new Transaction(client, work, options).execute();
  }

  /**
   * Calls work, and commits all that it has done or nothing: statements on wrapped pools, calls with this library's
   * `fetch`, and the payloads of `addBranch`. It returns when every branch is committed, so the next read sees it, or
   * after about 5 s with `pending`.
   *
   * If work throws, all is rolled back and the error is thrown again. After a lock conflict it rolls back and calls work
   * again, until the deadline or `maxRetries`. So work must have no other effects; see `afterCommit`.
   *
   * Inside a run, work joins that run, and its error makes the run fail with `rollback-only`.
   *
   * @throws {ConcordatError} with the error of work as its cause, if there was one
   */
  async transaction<T>(work: Work<T>, options: TransactionOptions = {}): Promise<Result & { value: T }> {
    const { isolation } = options;
    checkIsolation(isolation);
    const request = current();
    if (!request) {
      const label = options.name || work.name || callSite(Client.prototype.transaction);
      return this.#execute(work, { ...options, label, onlyPayloads: false });
    }

    request.checkOpen();
    const { id, signal } = request;
    try {
      if ((options.id ?? id) !== id) {
        throw new TypeError(
          "a nested transaction joins the run, so it cannot choose the id; remove it, or use outside() if this function may commit alone",
        );
      }
      if (options.hold && request.failures.holdMode === "not asked" && request.role !== "test") {
        throw request.failures.fail(
          "rollback-only",
          "a nested transaction has the option hold, but joins one without it; give the outermost transaction that " +
            "option",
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
   * Commits the payloads of 1 to 64 participants, or none of them. A repeated call with the same id and payloads returns
   * the first outcome. Inside a run it throws, because it would commit alone.
   *
   * @throws {ConcordatError} `aborted` if a participant rejects its payload
   */
  async submit(branches: Payload[], options: SubmitOptions = {}): Promise<Result> {
    if (current())
      throw new Error("Submit inside a run would commit alone; use addBranch(), or outside() if it may commit alone");
    if (branches.length === 0) throw new RangeError("Submit needs 1 to 64 branches, got none");

    const addAll = () => branches.forEach(addBranch);
    const { id, pending, results } = await this.#execute(addAll, { ...options, label: "submit", onlyPayloads: true });
    return { id, onePhase: false, pending, results };
  }

  /**
   * Returns what the cluster knows of a transaction. It logs no run that was rolled back before its commit, that only
   * read, or that committed in one phase.
   *
   * @throws {ConcordatError} `cluster` with the reason NOT_FOUND if it does not know the id; a delayed commit may still come
   */
  async get(id: string, { deadline = DEFAULT_DEADLINE, signal }: CallOptions = {}): Promise<Outcome> {
    checkId(id);
    const coordinator = this.#coordinator();
    return within(duration("deadline", deadline, MAX_DEADLINE), signal, (signal) => coordinator.get(id, signal));
  }
}

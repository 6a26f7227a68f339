import { randomBytes } from "node:crypto";
import { type Answer, Cluster, pause, type Status, TRY_TIMEOUT, type Tries } from "./cluster.js";
import { addBranch, current, enter, type Payload } from "./context.js";
import { ConcordatError } from "./errors.js";
import { DEFAULT_TIMEOUT, isId, MAX_RECEIPTS, MAX_TIMEOUT, participantOf } from "./names.js";
import { Request } from "./request.js";
import { patchDrivers } from "./session.js";
import { duration, race, sleep, within } from "./time.js";
import { type ClientOptions, Transport, TryError } from "./transport.js";

export interface CallOptions {
  /** The time for all runs and tries, in ms. The default is 30000, or 5000 more than the timeout. */
  deadline?: number;
  /** Cancels the transaction. Once its commit is sent, it only ends the waiting, and the outcome may be unknown. */
  signal?: AbortSignal;
}

export interface TransactionOptions extends CallOptions {
  /**
   * Makes the transaction commit at most once however often it is called, for as long as the cluster remembers the id
   * (an hour by default). 1 to 48 of `[A-Za-z0-9._-]`, starting with the prefix of the client's grant. An abort that
   * the cluster has logged uses up the id; an error of the function does not.
   */
  id?: string;
  /**
   * Limits each run, and with it how long a caller that dies can keep locks: 1 to 60000 ms, 10000 by default.
   * For `submit` it limits the time for voting: 50 to 60000 ms, 5000 by default.
   */
  timeout?: number;
}

/** What the function of a transaction gets. The signal aborts at the timeout and when the transaction is cancelled. */
export interface Run {
  id: string;
  signal: AbortSignal;
}

export interface Result {
  id: string;
  /** The participants that have not applied the commit yet, so that a read there may not see it. They will apply it. */
  pending: string[];
  /** The result of each payload that returned one, by participant. One that is not JSON is a string in base64. */
  results: Record<string, unknown>;
}

export interface Outcome extends Result {
  outcome: "COMMIT" | "ABORT" | "UNDECIDED";
  /** Why it was aborted. */
  reason?: { code?: string; participant?: string; message?: string };
}

/** What the runs of a client share. */
interface Shared {
  cluster: Cluster;
  /** Until then no run waits long (L5). */
  parallelUntil: number;
}

const DEFAULT_DEADLINE = 30_000;
const MAX_DEADLINE = 2 ** 31 - 1;
/** How many runs are repeated because a proxy may have repeated a call (L3). */
const MAX_REPEATED_CALLS = 3;

const random = (length: number) => Array.from(randomBytes(length), (n) => (n % 32).toString(32)).join("");

function checkId(id: string): void {
  if (!isId(id)) throw new TypeError(`id must be 1 to 48 of [A-Za-z0-9._-], not only dots; got "${id.slice(0, 64)}"`);
}

function resultOf(id: string, { pending, branches }: Answer): Result {
  const results = (branches ?? []).map((b) => [b.participant, b.result ?? b.result_base64 ?? ""] as const);
  return {
    id,
    pending: [...new Set(pending)],
    results: Object.fromEntries(results.filter(([, result]) => result !== "")),
  };
}

function aborted(id: string, { reason }: Answer): ConcordatError {
  const message = `transaction ${id} was aborted: ${[reason?.code, reason?.participant, reason?.message].filter(Boolean).join(": ")}`;
  return new ConcordatError("aborted", message, { id, reason: reason?.code, participant: reason?.participant });
}

/** Throws if a branch has not followed the decision. */
function checkHeuristic(id: string, { heuristic, outcome }: Answer): void {
  if (!heuristic || heuristic === "HEURISTIC_NONE") return;
  const message = `${heuristic}: the decision is ${outcome}, but a branch was lost or settled by hand. Do not repeat the work; an operator must check the data: see 'concordat tx explain ${id}'`;
  throw new ConcordatError("unknown-outcome", message, { id, reason: heuristic });
}

function fromEnvironment({ env } = process): ClientOptions {
  const nodes = env.CONCORDAT_HTTP_NODES?.match(/[^,\s]+/g) ?? [];
  return { nodes, credentials: env.CONCORDAT_CREDENTIALS, token: env.CONCORDAT_TOKEN, ca: env.CONCORDAT_CA };
}

/** Begins and commits transactions. A process needs one. Its idle connections do not keep the process alive. */
export class Client {
  readonly #shared: Shared;

  /** Without options it reads the CONCORDAT_* variables. It checks them and the credentials, but does not connect. */
  constructor(options: ClientOptions = fromEnvironment()) {
    this.#shared = { cluster: new Cluster(new Transport(options)), parallelUntil: 0 };
    patchDrivers();
  }

  /**
   * Calls work, and commits all that it has done or nothing: statements on wrapped pools, calls with this library's
   * `fetch`, and the payloads of `addBranch`. It returns when every branch is committed, so the next read sees it, or
   * after about 5 s with `pending`.
   *
   * If work throws, all is rolled back and the error is thrown again. After a lock conflict it rolls back and calls work
   * again, until the deadline. So work must have no other effects; see `afterCommit`.
   *
   * Inside a run, work joins that run, and its error makes the run fail with `rollback-only`.
   *
   * @throws {ConcordatError} with the error of work as its cause, if there was one
   */
  async transaction<T>(
    work: (run: Run) => T | PromiseLike<T>,
    options: TransactionOptions = {},
  ): Promise<Result & { value: T }> {
    const request = current();
    if (!request) return new Transaction(this.#shared, options, false).repeat(work);
    request.check();
    const { id, signal } = request;
    try {
      if ((options.id ?? id) !== id)
        throw new TypeError("a nested transaction joins the run, so it cannot have an id; remove it, or use local()");
      return { id, pending: [], results: {}, value: await work({ id, signal }) };
    } catch (cause) {
      if (!request.failure) request.fail("rollback-only", "the function of a nested transaction failed", { cause });
      throw cause;
    }
  }

  /**
   * Commits the payloads of 1 to 64 participants, or none of them. A repeated call with the same id and payloads returns
   * the first outcome. Inside a run it throws, because it would commit alone.
   *
   * @throws {ConcordatError} `aborted` if a participant rejects its payload
   */
  async submit(branches: Payload[], options: TransactionOptions = {}): Promise<Result> {
    if (current()) throw new Error("submit() inside a run would commit alone; use addBranch(), or local()");
    if (branches.length === 0) throw new RangeError("submit() needs 1 to 64 branches, got none");
    const { id, pending, results } = await new Transaction(this.#shared, options, true).repeat(() =>
      branches.forEach(addBranch),
    );
    return { id, pending, results };
  }

  /**
   * Returns what the cluster knows of a transaction. It logs no run that was rolled back before its commit, and none
   * that only read.
   *
   * @throws {ConcordatError} `cluster` with the reason NOT_FOUND if it does not know the id; a delayed commit may still come
   */
  async get(id: string, { deadline = DEFAULT_DEADLINE, signal }: CallOptions = {}): Promise<Outcome> {
    checkId(id);
    const { cluster } = this.#shared;
    const answer = await within(duration("deadline", deadline, MAX_DEADLINE), signal, async (signal) =>
      cluster.call(await cluster.ready(signal, id), signal, `/${id}`),
    );
    if (answer instanceof TryError)
      throw answer.as(answer.reason === "MAY_HAVE_COMMITTED" ? "unknown-outcome" : "cluster", id);
    checkHeuristic(id, answer);
    const outcome = answer.outcome === "COMMIT" || answer.outcome === "ABORT" ? answer.outcome : "UNDECIDED";
    return { ...resultOf(id, answer), outcome, reason: outcome === "ABORT" ? answer.reason : undefined };
  }
}

/** The error of a run, after which another run may succeed. */
class Again {
  constructor(readonly error: ConcordatError) {}
}

/** One call of `transaction` or `submit`. */
class Transaction {
  readonly #cluster: Cluster;
  readonly #begun = performance.now();
  readonly #timeout: number;
  readonly #deadline: number;
  #repeatedCalls = 0;

  constructor(
    private readonly shared: Shared,
    private readonly options: TransactionOptions,
    private readonly onlyPayloads: boolean,
  ) {
    if (options.id !== undefined) checkId(options.id);
    this.#cluster = shared.cluster;
    this.#timeout = duration("timeout", options.timeout ?? DEFAULT_TIMEOUT, MAX_TIMEOUT);
    this.#deadline = duration(
      "deadline",
      options.deadline ?? Math.max(DEFAULT_DEADLINE, this.#timeout + TRY_TIMEOUT),
      MAX_DEADLINE,
    );
  }

  get #remaining(): number {
    return this.#begun + this.#deadline - performance.now();
  }

  /** Runs work until a run has an outcome that another run would not change. */
  repeat<T>(work: (run: Run) => T | PromiseLike<T>): Promise<Result & { value: T }> {
    return within(this.#deadline, this.options.signal, async (signal) => {
      let cause: ConcordatError | undefined; // of the last run that ended by itself
      for (let runs = 0; ; runs++) {
        try {
          return await this.#run(work, runs === 0, signal);
        } catch (error) {
          if (!(error instanceof Again)) {
            const cutShort = error instanceof ConcordatError && ["timeout", "cluster"].includes(error.kind);
            throw cause && cutShort && (signal.aborted || this.#remaining < 10) ? cause : error; // timers may fire early
          }
          cause = error.error;
        }
        if (!(await sleep(Math.random() * Math.min(250 * 2 ** runs, 2000), signal))) {
          this.options.signal?.throwIfAborted();
          throw cause;
        }
      }
    });
  }

  async #run<T>(
    work: (run: Run) => T | PromiseLike<T>,
    first: boolean,
    signal: AbortSignal,
  ): Promise<Result & { value: T }> {
    const { options, shared } = this;
    const status = await this.#cluster.ready(signal, options.id);
    if (options.id && !this.onlyPayloads) await this.#expectFree(options.id, status, signal);
    options.signal?.throwIfAborted();
    const timeout = Math.max(Math.min(this.#timeout, this.#remaining), 1);
    const onParallelCalls = () => {
      shared.parallelUntil = performance.now() + 10_000;
    };
    const request = new Request({
      id: options.id ?? (status.id_prefix ?? "") + random(20),
      run: random(15),
      timeout,
      firstWait: first && performance.now() > shared.parallelUntil ? timeout / 4 : 0,
      caller: { begun: this.#begun, onParallelCalls },
    });
    const value = await this.#prepare(request, status, work);
    const answer = await this.#commit(request, status, signal).finally(() => request.close());
    checkHeuristic(request.id, answer);
    await request.runCallbacks();
    return { ...resultOf(request.id, answer), value };
  }

  /** Throws unless the chosen id is free (L10). */
  async #expectFree(id: string, status: Status, signal: AbortSignal): Promise<void> {
    for (let n = 0; ; n++) {
      const answer = await this.#cluster.call(status, signal, `/${id}`);
      if (answer instanceof TryError) {
        const lost = answer.reason === "MAY_HAVE_COMMITTED";
        if (answer.reason === "NOT_FOUND" || (lost && !answer.details.prepared_at)) return;
        throw answer.as(lost || n > 0 ? "unknown-outcome" : "cluster", id);
      }
      checkHeuristic(id, answer);
      if (answer.outcome === "ABORT") throw aborted(id, answer);
      if (answer.outcome === "COMMIT")
        throw new ConcordatError("already-committed", `another call has committed ${id}`, { id });
      if (!(await pause(n, signal))) throw new TryError("it is not decided yet").as("unknown-outcome", id);
    }
  }

  /** Calls work and prepares. After an error it rolls back the whole run, without waiting for work that goes on. */
  async #prepare<T>(request: Request, status: Status, work: (run: Run) => T | PromiseLike<T>): Promise<T> {
    const { id, signal } = request;
    const cancel = () => request.cancel(this.options.signal?.reason);
    this.options.signal?.addEventListener("abort", cancel);
    try {
      const value = await race(
        enter(request, async () => await work({ id, signal })),
        signal,
      );
      await request.prepare();
      return value;
    } catch (error) {
      const { failure } = request;
      await this.#abandon(request, status);
      if (!failure) throw error;
      const { kind, message, participant } = failure;
      const reported =
        error === failure ? failure : new ConcordatError(kind, message, { id, participant, cause: error });
      const repeatedCall =
        kind === "second-call" && ![...request.receipts].some((r) => participantOf(r) === participant);
      throw kind === "conflict" || (repeatedCall && this.#repeatedCalls++ < MAX_REPEATED_CALLS)
        ? new Again(reported)
        : reported;
    } finally {
      this.options.signal?.removeEventListener("abort", cancel);
    }
  }

  /** Rolls back a run that has sent no Submit. */
  async #abandon(request: Request, status: Status): Promise<void> {
    await request.close();
    await request.settle("ROLLBACK");
    if (request.exposed) await this.#release(request, status);
  }

  /** Gives up the run, and returns its outcome if that is certain. */
  #release(request: Request, status: Status): Promise<string | undefined> {
    const receipts = [...request.receipts, ...request.ownReceipts].slice(0, MAX_RECEIPTS);
    const send = async (receipts: string[], signal: AbortSignal): Promise<string | undefined> => {
      const body = { run: request.run, since: status.index, receipts };
      const answer = await this.#cluster.call(status, signal, `/${request.id}:release`, body);
      if (!(answer instanceof TryError)) return answer.outcome;
      // One bad receipt must not keep the locks of the others.
      return answer.rejected && receipts.length > 0 ? send([], signal) : undefined;
    };
    // The tries go on after the waiting, or the locks would stay until the run's timeout.
    const tries = within(10_000, undefined, (signal) => send(receipts, signal));
    return within(1000, undefined, (signal) => race(tries, signal)).catch(() => undefined);
  }

  /** Submits a prepared run. It follows the table "The end of a run" of sdk/README.md. */
  async #commit(request: Request, status: Status, signal: AbortSignal): Promise<Answer> {
    const { id, exposed } = request;
    const chosen = this.options.id !== undefined;
    const body: Submission = {
      id,
      run: exposed ? request.run : undefined,
      since: status.index,
      wait: "COMPLETED",
      timeout: this.onlyPayloads && this.options.timeout ? `${(this.#timeout / 1000).toFixed(3)}s` : undefined,
      chosen_id: chosen,
      receipts: [...request.receipts],
      own_receipts: request.ownReceipts,
      branches: request.payloads,
    };
    if (body.receipts.length + body.own_receipts.length + body.branches.length === 0) {
      if (exposed) await this.#release(request, status); // a call may have left a branch
      return {};
    }
    const tries: Tries = {};
    tries.onRepeat = () => {
      void request.close(); // the rest of the application needs its connections
      // A Submit with payloads may only be waiting for a slow vote.
      if (tries.unanswered && body.branches.length === 0) this.#cluster.unanswered.add(submit);
    };
    const submit = this.#cluster
      .call(status, signal, "", body, tries)
      .finally(() => this.#cluster.unanswered.delete(submit)) as Promise<Answer | TryError>;
    let answer = await submit;
    if (!(answer instanceof TryError)) {
      if (answer.outcome === "COMMIT") return this.#complete(request, status, signal, body, answer);
      if (answer.outcome === "ABORT") {
        await request.settle("ROLLBACK");
        checkHeuristic(id, answer);
        throw answer.reason?.code === "CONFLICT" && !chosen ? new Again(aborted(id, answer)) : aborted(id, answer);
      }
      answer = new TryError("the response has no outcome");
      tries.sent = tries.unanswered = true;
    }
    const error = answer.as("cluster", id);
    if (answer.reason === "RUN_REFUSED") {
      await request.settle("ROLLBACK");
      throw new Again(error);
    }
    if (!tries.sent) {
      await this.#abandon(request, status);
      this.options.signal?.throwIfAborted();
      throw error;
    }
    // A proxy may have repeated the Submit, so only the Release can allow a rollback.
    const outcome = exposed ? await this.#release(request, status) : undefined;
    if (outcome === "COMMIT") return this.#complete(request, status, signal, body);
    if (outcome === "ABORT") await request.settle("ROLLBACK");
    else if (tries.unanswered || (exposed && tries.overloaded)) throw answer.as("unknown-outcome", id);
    if (answer.reason === "EXPIRED" || answer.reason === "WRONG_GENERATION") {
      this.#cluster.forget(status);
    } else if (answer.reason === "ID_REUSED" && chosen && !this.onlyPayloads) {
      await request.close();
      await this.#expectFree(id, status, signal);
    } else {
      throw error;
    }
    throw new Again(error);
  }

  /** Commits the caller's branches of a committed run (L7). There is no answer if only a Release has told the outcome. */
  async #complete(
    request: Request,
    status: Status,
    signal: AbortSignal,
    body: Submission,
    answer?: Answer,
  ): Promise<Answer> {
    const left = (await request.settle("COMMIT")) ? [] : body.own_receipts;
    if (answer && left.length === 0) return answer;
    const again = left.length > 0 ? { ...body, receipts: [...body.receipts, ...left], own_receipts: [] } : body;
    const second = await within(TRY_TIMEOUT, signal, (signal) => this.#cluster.call(status, signal, "", again));
    if (!(second instanceof TryError) && second.outcome === "COMMIT") return second;
    const others = [...body.receipts.map(participantOf), ...body.branches.map((branch) => branch.participant)];
    return { ...answer, pending: [...(answer ? (answer.pending ?? []) : others), ...left.map(participantOf)] };
  }
}

interface Submission {
  [field: string]: unknown;
  receipts: string[];
  own_receipts: string[];
  branches: Payload[];
}

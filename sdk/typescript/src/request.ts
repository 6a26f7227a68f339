import { setMaxListeners } from "node:events";
import { Branch, type Source } from "./branch.js";
import { outside, type Payload } from "./context.js";
import { ConcordatError, type Details, FAILURES, type FailureKind, messageOf } from "./errors.js";
import { isParticipant, MAX_RECEIPTS, millis, qualifierOf, RECEIPTS_HEADER } from "./names.js";

/** The least lock timeout that counts as waiting long (L5). */
export const LONG_WAIT = 250;

interface Start {
  id: string;
  run: string;
  timeout: number;
  /** The lock timeout of the first use; 0 if it must be short. */
  firstWait: number;
  /** Absent in a service. `begun` is when the first run began. */
  caller?: { begun: number; onParallelCalls(): void };
}

/** The work of one handler, or of the caller's function. sdk/README.md has the rules L1 to L10. It must be closed. */
export class Request {
  readonly id: string;
  readonly run: string;
  /** ID:RUN */
  readonly name: string;
  readonly service: boolean;
  /** Those of its calls. */
  readonly receipts = new Set<string>();
  readonly payloads: Payload[] = [];
  readonly callbacks: (() => unknown)[] = [];
  failure?: ConcordatError<FailureKind>;
  ended = false;
  required = false;
  independent = false;
  /** How often it has asked a wrapped pool for a connection. */
  taken = 0;
  /** It has made a call or tried to prepare, so the run may have prepared branches. */
  exposed = false;
  uses = 0;

  readonly #start: Start;
  readonly #deadline: number;
  readonly #timer: NodeJS.Timeout;
  readonly #controller = new AbortController();
  readonly #branches = new Map<Source, Branch>();
  #turn: Promise<unknown> = Promise.resolve();
  #statements = 0;
  #calls = 0;
  #inFirstCall = false;

  constructor(start: Start) {
    this.#start = start;
    this.id = start.id;
    this.run = start.run;
    this.name = `${start.id}:${start.run}`;
    this.service = !start.caller;
    this.#deadline = performance.now() + start.timeout;
    this.#timer = setTimeout(() => this.cancel(this.#timedOut()), start.timeout);
    setMaxListeners(0, this.signal);
  }

  /** Aborts at the timeout, and when the request is cancelled. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  get remaining(): number {
    return this.#deadline - performance.now();
  }

  /** Those of its prepared branches. */
  get ownReceipts(): string[] {
    return [...this.#branches.values()].filter((branch) => branch.prepared).map((branch) => branch.receipt);
  }

  #timedOut(): ConcordatError {
    const advice = this.service
      ? "the caller's option timeout, and maxTimeout if this service sets it"
      : "the option timeout, to at most 60000, and the option deadline";
    const message = `the run took longer than ${millis(this.#start.timeout)} ms and was rolled back; raise ${advice}`;
    return new ConcordatError("timeout", message, { id: this.id });
  }

  /** Throws unless the request accepts more work. */
  check(): void {
    if (this.failure) throw this.failure;
    if (!this.ended) return;
    const message = `the request of transaction ${this.id} has ended; await its work before the response starts or the function returns, or use local()`;
    throw new ConcordatError("no-transaction", message, { id: this.id, cause: this.signal.reason });
  }

  /** Records a failure unless the request has one that takes precedence, and returns it. */
  fail(kind: FailureKind, message: string, details: Details = {}): ConcordatError {
    const text = details.cause ? `${message}: ${messageOf(details.cause)}` : message;
    const failure = new ConcordatError(kind, text, { ...details, id: this.id });
    if (!this.failure || FAILURES.indexOf(kind) > FAILURES.indexOf(this.failure.kind)) this.failure = failure;
    return failure;
  }

  failConflict(cause?: unknown): ConcordatError {
    return this.fail("conflict", "a branch lost a lock conflict", { cause });
  }

  failSecondCall(participant: string, call?: string): ConcordatError {
    const message = `the run has a branch in participant ${participant} already, whose work this one could not see; merge the calls, or call independent() in the handler`;
    return this.fail("second-call", call ? `${message} (${call})` : message, { participant });
  }

  /** Counts a call or the begin of a branch, and returns its lock timeout (L5). */
  #use(): number {
    if (this.#inFirstCall) this.#start.caller?.onParallelCalls();
    return (++this.uses === 1 && this.#start.firstWait) || this.shortWait();
  }

  shortWait(): number {
    const { caller, firstWait } = this.#start;
    if (!caller && firstWait < LONG_WAIT) return firstWait; // only the caller knows the transaction's age
    return (10 + (caller ? (performance.now() - caller.begun) * 0.003 : 0)) * (0.5 + Math.random());
  }

  /** Calls work when all earlier work on the request's connections has ended. */
  inTurn<T>(work: () => Promise<T>): Promise<T> {
    const result = this.#turn.then(() => outside(work));
    this.#turn = result.catch(() => {});
    return result;
  }

  /** Like inTurn, for work of the application. */
  async statement<T>(work: () => Promise<T>): Promise<T> {
    this.check();
    this.#statements++;
    try {
      return await this.inTurn(() => {
        this.check();
        return work();
      });
    } finally {
      this.#statements--;
    }
  }

  /** Returns the request's branch in a pool, and takes a connection if there is none. */
  branch(source: Source): Promise<Branch> {
    this.taken++;
    return this.statement(async () => {
      let branch = this.#branches.get(source);
      if (!branch) {
        branch = new Branch(this, source, this.#use());
        await branch.connect();
        this.#branches.set(source, branch);
      }
      return branch;
    });
  }

  /** Makes a call. send gets the value of the transaction header. */
  async call(what: string, send: (header: string) => Promise<Response>): Promise<Response> {
    this.check();
    const wait = this.#use();
    const first = this.uses === 1;
    this.#inFirstCall ||= first;
    this.#calls++;
    this.exposed = true;
    let response: Response | undefined;
    try {
      response = await send(`${this.name};timeout=${millis(this.remaining)};lock-timeout=${millis(wait)}`);
      await this.#receive(response, `${what}: ${response.status}`);
      return response;
    } catch (error) {
      response?.body?.cancel().catch(() => {});
      throw error;
    } finally {
      this.#calls--;
      if (first) this.#inFirstCall = false;
    }
  }

  async #receive(response: Response, what: string): Promise<void> {
    const header = response.headers.get(RECEIPTS_HEADER);
    const [count, ...words] = header?.split(" ") ?? [];
    if (header === "failed conflict") {
      this.failConflict(); // the application gets the response
    } else if (count === "failed") {
      const [kind, participant = ""] = words;
      if (kind === "second-call" && words.length === 2 && isParticipant(participant)) {
        throw this.failSecondCall(participant, what);
      }
      const short = response.status >= 400 && Number(response.headers.get("content-length") ?? Number.NaN) <= 2048;
      const cause = short ? await response.text().catch(() => "") : "";
      const failure = header === "failed missing-receipt" ? "missing-receipt" : "rollback-only";
      throw this.fail(failure, `the service has answered ${failure} (${what})`, { cause: cause || undefined });
    } else if (
      response.status >= 400 ||
      header === "none" ||
      (header === null && [301, 307, 308].includes(response.status))
    ) {
      // The call leaves nothing.
    } else if (
      count === String(words.length) &&
      words.length > 0 &&
      words.length <= MAX_RECEIPTS &&
      words.every((receipt) => qualifierOf(receipt, this.name))
    ) {
      for (const receipt of words) this.receipts.add(receipt);
    } else {
      throw this.fail(
        "missing-receipt",
        `the response has no valid Concordat-Receipts, so its work may have been committed alone; add the middleware to the service, or make the call in local() (${what})`,
      );
    }
  }

  /** Returns why the work of a request that has no failure must not commit. */
  #obstacle(): string | undefined {
    if (this.#calls > 0) return "a call is still in progress; await all calls before you return";
    if (this.#statements > 0) return "a statement is still in progress; await all statements before you return";
    if (this.required && this.taken === 0) {
      return "the route requires a transaction but has used no wrapped pool, so its work may have been committed alone; wrap the pool, and keep the context with AsyncResource.bind";
    }
    if (this.service && this.callbacks.length > 0 && this.#branches.size === 0) {
      return "afterCommit() needs a statement on a wrapped pool, because a service learns the outcome from its database";
    }
    if (this.service && this.receipts.size + this.#branches.size > MAX_RECEIPTS) {
      return `the request has more than ${MAX_RECEIPTS} branches; merge its calls`;
    }
    return undefined;
  }

  /** Ends the work and prepares the branches (L2). */
  async prepare(): Promise<void> {
    if (this.remaining <= 0) this.cancel(this.#timedOut());
    if (this.failure) throw this.failure;
    this.signal.throwIfAborted();
    const obstacle = this.#obstacle();
    if (obstacle) throw this.fail("rollback-only", obstacle);
    this.ended = true;
    clearTimeout(this.#timer);
    await this.#each((branch) => branch.endWork());
    if (this.failure) throw this.failure;
    this.signal.throwIfAborted(); // the branches are then rolled back, and would look like ones that only read
    const watched = this.service && this.callbacks.length > 0;
    await this.#each((branch, i) => branch.prepare(watched && i === 0), this.remaining);
  }

  /** Interrupts the work, and rolls back what is not prepared. */
  cancel(reason: unknown): void {
    this.#controller.abort(reason);
    void this.close();
  }

  /** Rolls back what is not prepared, and returns all connections. `settle` still works, on other connections. */
  async close(): Promise<void> {
    this.ended = true;
    clearTimeout(this.#timer);
    if (this.#calls + this.#statements > 0) {
      this.#controller.abort(new ConcordatError("no-transaction", "the request has ended", { id: this.id }));
      for (const branch of this.#branches.values()) branch.interrupt();
    }
    await this.#each((branch) => branch.close());
  }

  /** Commits or rolls back the prepared branches of a caller, and reports whether all of them are settled. */
  settle(verb: "COMMIT" | "ROLLBACK"): Promise<boolean> {
    return this.#each((branch) => branch.settle(verb)).then(
      () => true,
      () => false,
    );
  }

  /** Runs a step that no cancellation interrupts in all branches at once. It closes a connection that hangs. */
  #each(step: (branch: Branch, i: number) => Promise<void>, timeout = 0): Promise<void> {
    return this.inTurn(async () => {
      const steps = [...this.#branches.values()].map((branch, i) => branch.limit(timeout, () => step(branch, i)));
      for (const result of await Promise.allSettled(steps)) if (result.status === "rejected") throw result.reason;
    });
  }

  async runCallbacks(): Promise<void> {
    for (const callback of this.callbacks) {
      try {
        await outside(async () => await callback());
      } catch (error) {
        process.emitWarning(`a callback of transaction ${this.id} failed: ${messageOf(error)}`, "ConcordatWarning");
      }
    }
  }

  /**
   * Ends the request of a service, and returns the value of the receipts header. If the handler has succeeded but its
   * work cannot commit, it also returns the error that must replace the response.
   */
  async respond(succeeded: boolean): Promise<{ header: string; error?: unknown }> {
    const error = succeeded ? await this.prepare().catch((error: unknown) => this.failure ?? error) : undefined;
    await this.close();
    const { failure } = this;
    if (failure) return { header: `failed ${failure.kind} ${failure.participant ?? ""}`.trim(), error };
    const receipts = [...this.ownReceipts, ...this.receipts];
    if (!succeeded || error || receipts.length === 0) return { header: "none", error };
    const [watched] = this.#branches.values();
    if (this.callbacks.length > 0) {
      void outside(async () => (await watched?.commits()) && this.runCallbacks());
    }
    return { header: `${receipts.length} ${receipts.join(" ")}` };
  }
}

// Ends a run, by asking the cluster to commit its prepared branches (Submit) or to roll them back (Release). The rules
// are under "Ending a run" in docs/design/libraries/caller.md.
//
// A Submit lists the run's receipts, each of which identifies one prepared branch. The cluster logs its decision and
// commits the services' branches through its agents, while the caller commits its own, except in MySQL. The hard case is
// a Submit that fails: it may have taken effect anyway, so the caller must not roll back until the cluster confirms an
// abort.

import type { OnePhase } from "../branch/branch.js";
import { type Answer, type Cluster, pause, TRY_TIMEOUT, type Tries } from "../cluster/client.js";
import type { Status } from "../cluster/nodes.js";
import { type Released, release, type Submission, submit } from "../cluster/submit.js";
import { TryError } from "../cluster/try.js";
import type { Request } from "../request/request.js";
import { within } from "../support/time.js";
import { ConcordatError, messageOf, named } from "../wire/errors.js";
import { MAX_RECEIPTS, participantOf, randomName } from "../wire/names.js";
import type { Unreported } from "./counts.js";
import { type Report, shortName } from "./report.js";
import { type Coordinator, type Decision, type Outcome, type Result, Retry, type RunPlan } from "./transaction.js";

/** The Coordinator that uses a real cluster. `begin` waits for a leader, and returns the object that ends the run. */
export class ClusterCoordinator implements Coordinator {
  readonly role = "caller";

  constructor(
    readonly cluster: Cluster,
    private readonly unreported: Unreported,
  ) {}

  async begin(plan: RunPlan, signal: AbortSignal, outwait: boolean): Promise<Decision> {
    const status = await this.cluster.ready(signal, plan.id, outwait);
    const decision = new ClusterDecision(this.cluster, this.unreported, status, plan, signal, outwait);
    await decision.checkChosenId();
    return decision;
  }

  async get(id: string, signal: AbortSignal): Promise<Outcome> {
    const answer = await this.cluster.call(await this.cluster.ready(signal, id, true), signal, `/${id}`);
    if (answer instanceof TryError) throw answer.as(answer.mayHaveCommitted ? "unknown-outcome" : "cluster", id);
    checkHeuristic(id, answer);

    const outcome = answer.outcome === "COMMIT" || answer.outcome === "ABORT" ? answer.outcome : "UNDECIDED";
    return { ...resultOf(id, answer), outcome, reason: outcome === "ABORT" ? answer.reason : undefined };
  }
}

/**
 * Obtains the cluster's decision for one run. `status` was fetched from the cluster just before the run, and contains
 * the Raft log index at that time. Requests carry this index in their `since` field, so that the cluster does not
 * mistake a long-delayed duplicate for a new transaction.
 */
class ClusterDecision implements Decision {
  readonly id: string;
  readonly run = randomName(15);

  constructor(
    private readonly cluster: Cluster,
    private readonly unreported: Unreported,
    private readonly status: Status,
    private readonly plan: RunPlan,
    private readonly signal: AbortSignal,
    private readonly outwait: boolean,
  ) {
    this.id = plan.id ?? (status.id_prefix ?? "") + randomName(20);
  }

  /**
   * Checks that an id chosen by the application as an idempotency key is unused. If another transaction has the id,
   * this waits for that transaction's outcome and then throws. `Client.submit` needs no such check, because it sends
   * all its work in one request, which the cluster deduplicates.
   */
  async checkChosenId(): Promise<void> {
    const { id, plan, signal } = this;
    if (plan.id === undefined || plan.onlyPayloads) return;

    for (let n = 0; ; n++) {
      const answer = await this.cluster.call<{ free?: boolean; transaction?: Answer }>(
        this.status,
        signal,
        `/${id}:check`,
        { run: this.run },
        { yields: !this.outwait },
      );
      if (answer instanceof TryError) {
        // The other transaction with this id may have committed, so the error must not suggest a rollback.
        const wasUndecided = n > 0;
        throw answer.as(wasUndecided || answer.mayHaveCommitted ? "unknown-outcome" : "cluster", id);
      }
      if (answer.free) return;

      const transaction = answer.transaction ?? {};
      checkHeuristic(id, transaction);
      if (transaction.outcome === "ABORT") throw aborted(id, transaction);
      if (transaction.outcome === "COMMIT") {
        throw new ConcordatError(
          "already-committed",
          named("already-committed", `another call has already committed ${id}`),
          {
            id,
          },
        );
      }
      if (!(await pause(n, signal))) throw new TryError("the transaction is still undecided").as("unknown-outcome", id);
    }
  }

  /** Rolls back a run that has sent no Submit. */
  async rollBack(request: Request): Promise<boolean> {
    const hasLostSession = request.failure?.errorName === "connection-lost" && !request.onePhase;
    await request.rollBack();

    // An agent ends a lock wait by terminating the session, so only the cluster can say why a session was lost.
    if (hasLostSession) {
      const { failure, participant } = await this.#release(request);
      if (failure !== "DEADLOCK" && failure !== "LOCK_TIMEOUT") return false;
      request.failures.failEndedWait(failure === "DEADLOCK" ? "deadlock" : "lock-timeout", participant);
      return true;
    }

    // A Release is needed if the run may have left prepared branches (`exposed`).
    //
    // A failed one-phase commit leaves no prepared branch. However, the failure may mean that the database is refusing
    // new branches, as it does after a failover, so send a Release to alert the leader (rule F3 in
    // docs/design/failover.md).
    if (request.exposed || request.onePhase) await this.#release(request);
    return false;
  }

  /**
   * Asks the cluster to roll back the run. The response has an outcome if the cluster is certain of it. That can
   * be COMMIT if an earlier Submit took effect. With `patient`, this waits for the response until the deadline.
   */
  #release(request: Request, patient = false): Promise<Released> {
    const receipts = [...request.sender.receipts, ...request.ownReceipts].slice(0, MAX_RECEIPTS);
    const participant = request.failure?.participant ?? request.failures.participant;
    const held = this.plan.hold || undefined;
    const body = { run: request.run, since: this.status.index, receipts, held, participant };
    return release(this.cluster, this.status, this.id, body, patient ? this.signal : undefined);
  }

  report(report: Report): Promise<void> {
    return this.cluster.tryOnce(`/${this.id}:report`, { report: this.unreported.moveInto(report) });
  }

  async commit(request: Request, report: Report): Promise<Result> {
    const { id, plan } = this;
    if (request.onePhase) return this.#countSuccess(onePhaseResult(id, request.onePhase));

    const own = request.receiptsToSettle;
    const body: Submission = {
      id,
      run: plan.onlyPayloads ? undefined : request.run,
      since: this.status.index,
      wait: "COMPLETED",
      timeout: plan.onlyPayloads && plan.timeout ? `${(plan.timeout / 1000).toFixed(3)}s` : undefined,
      chosen_id: plan.id !== undefined,
      receipts: [...request.sender.receipts, ...request.ownReceipts.filter((receipt) => !own.includes(receipt))],
      own_receipts: own,
      branches: request.effects.payloads,
      // If a response was lost, a service may still be holding a branch open. This flag tells the agents to terminate
      // any such branch.
      held: plan.hold || undefined,
    };

    const nothingToCommit = body.receipts.length + body.own_receipts.length + body.branches.length === 0;
    if (nothingToCommit) {
      if (request.exposed) await this.#release(request); // a failed call may have left a branch
      return this.#countSuccess(resultOf(id, {}));
    }

    const onlyName = plan.name ? { name: shortName(plan.name) } : undefined;
    body.report = this.unreported.moveInto(plan.onlyPayloads ? onlyName : report);
    const answer = await this.#submit(request, body);
    checkHeuristic(id, answer);
    return resultOf(id, answer);
  }

  /** Records that the transaction has succeeded without a Submit, and returns its result. */
  #countSuccess(result: Result): Result {
    if (!this.plan.onlyPayloads) this.unreported.successes.add(this.plan.label);
    return result;
  }

  /** Sends the Submit, and applies the decision to the caller's own branches. Returns only if the run committed. */
  async #submit(request: Request, body: Submission): Promise<Answer> {
    const { cluster, id } = this;
    // Resending the Submit can take a while, so first free the run's connections for the rest of the application.
    const tries: Tries = { onRepeat: () => void request.close() };

    const answer = await submit(cluster, this.status, this.signal, body, tries);
    if (answer instanceof TryError) return this.#recover(request, body, answer, tries);
    if (answer.outcome === "COMMIT") return this.#complete(request, body, answer);

    // Only an explicit ABORT allows a rollback. With any other answer, the run may have committed.
    if (answer.outcome !== "ABORT") {
      return this.#recover(request, body, new TryError("the response has no outcome"), {
        sent: true,
        unanswered: true,
      });
    }

    await request.rollBack();
    checkHeuristic(id, answer);

    // An aborted id cannot be reused, so a retry is possible only if the library generates the ids.
    const mayRetry = answer.reason?.code === "CONFLICT" && this.plan.id === undefined;
    throw mayRetry ? new Retry(aborted(id, answer)) : aborted(id, answer);
  }

  /** Handles a failed Submit. Returns if the run committed anyway, and throws otherwise. */
  async #recover(request: Request, body: Submission, failure: TryError, tries: Tries): Promise<Answer> {
    // The Submit never reached the cluster, so the run cannot commit.
    if (!tries.sent) {
      await this.rollBack(request);
      this.plan.signal?.throwIfAborted();
      const error = failure.as("cluster", this.id);
      const { reason, participant } = error;
      const unsent = named(
        "cluster-error",
        "the commit request reached no node, so this call committed nothing",
      ).because(error);
      throw new ConcordatError("cluster", unsent, { id: this.id, reason, participant });
    }

    // Even if the cluster rejected our Submit, a proxy may have delivered a second copy that succeeds. Ask the cluster
    // to roll the run back, and act on the outcome that it reports. If the cluster reports no outcome and at least one
    // copy of the Submit went unanswered, the outcome is unknown.
    //
    // After RETRY, there is a leader, and its answer can spare the application an unknown outcome. It is worth waiting
    // for, because a new leader first checks that its log is complete.
    const patient = tries.unanswered && failure.action === "RETRY";
    const outcome = body.run && (await this.#release(request, patient)).outcome;
    if (outcome === "COMMIT") return this.#complete(request, body);
    if (outcome === "ABORT") await request.rollBack();
    else if (tries.unanswered) throw failure.as("unknown-outcome", this.id);
    else request.effects.callbacks = []; // run no callbacks: a duplicate of the Submit could still commit

    if (failure.action !== "RETRY") throw failure.as("cluster", this.id);

    // The cluster rejected this run but allows a retry. Discard the cached status, so that the next run fetches a fresh
    // one. One possible cause of the rejection is that a concurrent transaction committed with the same id. Check for
    // that now, so that the application finds out even if no retries remain.
    this.cluster.forget(this.status);
    await request.close();
    await this.checkChosenId();
    throw new Retry(failure.as("conflict", this.id));
  }

  /**
   * Commits the caller's own branches after a COMMIT decision. `answer` is the response to the Submit. It is absent if
   * the Submit failed and the caller learned of the commit from the response to its Release.
   */
  async #complete(request: Request, body: Submission, answer?: Answer): Promise<Answer> {
    const unsettled = await request.commit().then(
      () => [],
      () => body.own_receipts,
    );
    if (answer && unsettled.length === 0) return answer;

    // Wait for the commit to be applied, so that the application's next read sees it. To do so, repeat the Submit: it
    // is idempotent, and the cluster responds once the agents have committed every branch in `receipts`. If the caller
    // failed to commit its own branches, add them to that list.
    const again =
      unsettled.length > 0 ? { ...body, receipts: [...body.receipts, ...unsettled], own_receipts: [] } : body;
    const second = await within(TRY_TIMEOUT, this.signal, (signal) =>
      this.cluster.call(this.status, signal, "", again),
    );
    if (!(second instanceof TryError) && second.outcome === "COMMIT") return second;

    // The wait failed, but the decision is still COMMIT. List in `pending` every participant that may not have applied
    // it yet.
    const others = [...body.receipts.map(participantOf), ...body.branches.map((branch) => branch.participant)];
    return { ...answer, pending: [...(answer ? (answer.pending ?? []) : others), ...unsettled.map(participantOf)] };
  }
}

function resultOf(id: string, { pending, branches }: Answer): Result {
  const results = (branches ?? []).map((b) => [b.participant, b.result ?? b.result_base64 ?? ""] as const);
  return {
    id,
    onePhase: false,
    pending: [...new Set(pending)],
    results: Object.fromEntries(results.filter(([, result]) => result !== "")),
  };
}

/** Returns the result of a one-phase commit, or throws if its outcome is unknown. */
function onePhaseResult(id: string, { outcome, cause }: OnePhase): Result {
  if (outcome === "committed") return { ...resultOf(id, {}), onePhase: true };

  const message =
    `transaction ${id}: the one-phase commit returned an error, but the database did not confirm a rollback. The ` +
    "cluster cannot tell whether the transaction committed, because it keeps no record of one-phase commits; check " +
    "the data before you repeat the work";
  throw new ConcordatError("unknown-outcome", named("unknown-outcome-one-phase", `${message}: ${messageOf(cause)}`), {
    id,
    reason: "ONE_PHASE",
    cause,
  });
}

function aborted(id: string, { reason }: Answer): ConcordatError {
  const message = `transaction ${id} was aborted: ${[reason?.code, reason?.participant, reason?.message].filter(Boolean).join(": ")}`;
  return new ConcordatError("aborted", named("aborted", `${message}`), {
    id,
    reason: reason?.code,
    participant: reason?.participant,
  });
}

/** Throws if the outcome is heuristic, which means that a branch was lost or settled by hand. */
function checkHeuristic(id: string, { heuristic, outcome }: Answer): void {
  if (!heuristic || heuristic === "HEURISTIC_NONE") return;
  const message = named(
    "unknown-outcome-heuristic",
    `${heuristic}: the decision is ${outcome}, but a branch was lost or settled by hand. Do not repeat the work; an operator must check the data: see 'concordat tx explain ${id.replace(/^-/, "-- -")}'`,
  );
  throw new ConcordatError("unknown-outcome", message, { id, reason: heuristic });
}

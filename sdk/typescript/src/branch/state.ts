/**
 * How far a branch has got. A rollback does not change that, but ends the branch.
 *
 * - `not-begun`: there is no database transaction.
 * - `begun`: the transaction is open or its begin is queued, and a request is using it.
 * - `parked`: a call in a hold has ended, and has left the transaction open for the next one.
 * - `prepared`: the work is stored durably, and awaits the decision.
 * - `completed`: the branch wrote nothing, has committed in one phase, or was settled or left to the agent.
 */
export type State = "not-begun" | "begun" | "parked" | "prepared" | "completed";

/** A branch's state and its transitions. */
export class StateMachine {
  #state: State = "not-begun";
  /** Set once the begin is in the queue, or the database has accepted it. */
  begin?: "queued" | "confirmed";
  /** Set once the rollback of the unprepared branch has started. */
  rollback?: "started" | "confirmed";

  get state(): State {
    return this.#state;
  }

  /** Whether the transaction has begun, and has neither been prepared nor ended. */
  get isRunning(): boolean {
    return (this.#state === "begun" || this.#state === "parked") && !this.rollback;
  }

  markBegun(): void {
    this.#state = "begun";
  }

  markParked(): void {
    if (this.#state === "begun") this.#state = "parked";
  }

  markResumed(): void {
    if (this.#state === "parked") this.#state = "begun";
  }

  markPrepared(): void {
    this.#state = "prepared";
  }

  markCompleted(): void {
    this.#state = "completed";
  }
}

// The client for the Concordat cluster. It finds a usable node, and resends each request until it gets a response. Each
// transmission of a request is called a "try".
//
// The main requests are Submit, which asks the cluster to commit a transaction, Release, which rolls one back, and Get,
// which looks up an outcome. To choose a node, the client asks every node for its Status, which names the current
// leader. The client prefers the leader, and caches the chosen node's Status until the Status expires or a request to
// that node fails.

import { race, sleep, within } from "../support/time.js";
import { ConcordatError, named } from "../wire/errors.js";
import { FailureDetector } from "./detector.js";
import { STATUS_TIMEOUT, type Status, statusAt } from "./nodes.js";
import { OutageWatch } from "./outage.js";
import { type Transport, TryError } from "./try.js";

export const TRY_TIMEOUT = 5000;
/** The maximum age of the cached Status when a run starts, in milliseconds. */
const STATUS_AGE = 10_000;

/** The response to a Submit, a Release or a Get. */
export interface Answer {
  outcome?: string;
  heuristic?: string;
  reason?: { code?: string; participant?: string; message?: string };
  pending?: string[];
  branches?: { participant: string; result?: unknown; result_base64?: string }[];
}

/** Accumulates what is known about the failed tries of one request. */
export interface Tries {
  /** A failed try got as far as connecting to a node. */
  sent?: boolean;
  /** A failed try may have taken effect. */
  unanswered?: boolean;
  /** Called after each failed try that will be resent. */
  onRepeat?(): void;
  /** Whether an outage ends the resending. */
  yields?: boolean;
}

/** Exponential backoff. It grows slowly, so that a caller does not sleep long past the end of a leader election. */
export const pause = (tries: number, signal: AbortSignal) => sleep(Math.min(10 * 1.25 ** tries, 500), signal);

const TRIES_UNTIL_LONGEST_PAUSE = 18;

export class Cluster {
  /**
   * The Submits that got no response and are being resent. While there are any, the cluster is probably down, so new
   * transactions wait rather than acquire locks without being able to commit. See rule L8 in
   * docs/design/libraries/cluster.md.
   */
  readonly unanswered = new Set<Promise<unknown>>();
  /** When a node last answered OVERLOADED. */
  overloadedAt = 0;
  #status?: Status;
  /** The ongoing search for a usable node, if any. */
  #search?: Promise<Status | TryError>;
  #failedNode?: string;
  readonly #detector: FailureDetector;
  readonly #outage = new OutageWatch(() => this.#node(new AbortController().signal));

  constructor(private readonly transport: Transport) {
    this.#detector = new FailureDetector(transport, (status) => this.forget(status, status.node));
  }

  /** Returns the Status of a node that knows the leader. Concurrent callers share one search. */
  async #node(signal: AbortSignal, maxAge = Number.POSITIVE_INFINITY): Promise<Status | TryError> {
    if (this.#status && performance.now() - this.#status.at <= maxAge) return this.#status;
    this.#search ??= this.#ask().then((inTime) => {
      const found = inTime instanceof TryError ? (this.#outage.lateStatus ?? inTime) : inTime;
      this.#status = found instanceof TryError ? undefined : found;
      this.#search = this.#failedNode = undefined;
      this.#outage.noteSearch(found instanceof TryError ? found : undefined);
      return found;
    });
    return race(this.#search, signal).catch(() => new TryError("no node responded", 0, {}, false));
  }

  /** Queries all nodes in parallel. Prefers the leader, and uses the node that just failed only as a last resort. */
  #ask(): Promise<Status | TryError> {
    const failed = this.#failedNode;
    let best: Status | undefined;

    // This error is a placeholder, which the first real error must overwrite. HTTP status 400 ensures that it does: the
    // status makes the placeholder `permanent`, and the code below always overwrites a permanent error.
    let error = new TryError("no node responded", 400);
    const search = new Promise<Status | TryError>((resolve) => {
      const answers = this.transport.nodes.map(async (node) => {
        const status = await statusAt(this.transport, node, TRY_TIMEOUT); // the request outlives the search
        if (!(status instanceof TryError)) this.#outage.noteStatus(status);

        if (status instanceof TryError) {
          // Report a permanent error, such as a bad certificate, only if all the nodes fail permanently. Among
          // temporary errors, prefer an HTTP response to a network failure.
          if (error.permanent || (status.status && !status.permanent)) error = status;
        } else if (status.ready && node !== failed) {
          // Only the leader is `ready`.
          resolve(status);
        } else if (!best || best.node === failed) {
          // Any other node can forward requests to the leader, so keep it as a fallback.
          best = status;
          setTimeout(() => resolve(best ?? error), 100); // a node that hangs must not delay every run
        }
      });
      void Promise.all(answers).then(() => resolve(best ?? error));
    });

    const tooSlow = "no node answered within 1 s: they are unreachable, or this process is short of CPU time";
    return race(search, undefined, STATUS_TIMEOUT).catch(
      () => best ?? (error.permanent ? new TryError(tooSlow) : error),
    );
  }

  /** Invalidates a cached Status. Returns false if it had already been invalidated or replaced. */
  forget(status: Status, failedNode?: string): boolean {
    if (this.#status !== status) return false;
    [this.#status, this.#failedNode] = [undefined, failedNode];
    return true;
  }

  /**
   * Waits for a leader, and returns the Status for a new run. Without a leader, the run's prepared branches would hold
   * their locks with no way to get a decision. Unless `outwait` is set, this gives up when there is an outage.
   */
  async ready(signal: AbortSignal, id: string | undefined, outwait: boolean): Promise<Status> {
    let last: TryError | undefined;
    for (let n = 0; ;) {
      const outage = !outwait && this.#outage.check();
      if (outage) throw outage.as("cluster", id);

      if (this.unanswered.size > 0) {
        await race(Promise.all(this.unanswered), signal, 500).catch(() => {
          if (!signal.aborted) return;

          const message = named(
            "no-leader",
            "no run was started, because the cluster has not answered an earlier Submit",
          );
          throw new ConcordatError("cluster", message, { id, reason: "NO_LEADER" });
        });
        continue;
      }

      const status = await this.#node(signal, STATUS_AGE);
      if (!(status instanceof TryError)) return status;
      if (!last || !signal.aborted) last = status;
      if (status.permanent || !(await pause(n++, signal))) throw last.as("cluster", id);
    }
  }

  /** Sends a request on a best-effort basis: once, with a short timeout, and ignoring the result. */
  async tryOnce(path: string, body: object): Promise<void> {
    await within(1000, undefined, async (signal) => {
      const status = await this.#node(signal);
      if (status instanceof TryError) return;

      const { node, cluster_id, timeline } = status;
      const url = `${node}/v1/transactions${path}`;
      await this.transport.send(url, 1000, signal, `${cluster_id}/${timeline}`, JSON.stringify(body)).answer;
    });
  }

  /** Resends a request until it succeeds, fails permanently, or the signal aborts. */
  async call<T = Answer>(
    status: Status,
    signal: AbortSignal,
    path: string,
    body?: object,
    tries: Tries = {},
  ): Promise<T | TryError> {
    const content = body && JSON.stringify(body);
    let { timeline } = status;
    let last: TryError | undefined;

    for (let n = 0; ; n++) {
      const now = await this.#node(signal);
      let error: TryError;
      if (now instanceof TryError) {
        error = now;
      } else {
        // Adopt the new timeline if the cluster has been restored, but keep the original cluster id, so that a node of
        // an unrelated cluster rejects the request.
        if (now.cluster_id === status.cluster_id) timeline = now.timeline;
        const url = `${now.node}/v1/transactions${path}`;
        const cluster = `${status.cluster_id}/${timeline}`;
        const sending = this.transport.send<T>(url, TRY_TIMEOUT, signal, cluster, content);
        const answer = await this.#detector.watch(now, sending);
        if (!(answer instanceof TryError)) return answer;

        // A try that was sent and not explicitly rejected may have committed, regardless of later responses.
        error = answer;
        tries.sent ||= error.sent;
        tries.unanswered ||= error.sent && !error.rejected;
        if (error.action !== "RESEND") return error;
        if (error.details.reason === "OVERLOADED") {
          // The node is alive, and a search or a quick resend would add to its load.
          this.overloadedAt = performance.now();
          n = Math.max(n, TRIES_UNTIL_LONGEST_PAUSE);
        } else {
          this.forget(now, now.node);
        }
      }

      // If the deadline interrupted this try, the previous error is more informative.
      if (!last || !signal.aborted) last = error;
      const outage = tries.yields && this.#outage.check();
      if (outage) return outage;
      if (!signal.aborted) tries.onRepeat?.();
      if (!(await pause(n, signal))) return last;
    }
  }
}

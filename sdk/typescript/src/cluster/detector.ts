// A machine that dies closes no connection, so a try at it would wait for its whole timeout, and its run would keep
// its locks. But a slow try alone proves nothing: a Submit may be waiting for a vote. So slow tries ask the nodes.
// See "Following a failover" in docs/design/libraries/cluster.md.

import { withAlarm } from "../support/time.js";
import { type Status, statusAt } from "./nodes.js";
import { type Transport, TryError } from "./try.js";

/** After so many ms, the detector watches a try. */
const SLOW_AFTER = 500;
/** The ms between two probes to a URL. */
const INTERVAL = 100;
/** After so many probes in a row without a response, a URL is silent. */
const SILENT_AFTER = 10;

/** Asks the nodes for their Status on behalf of all slow tries of a client. It runs while there are any. */
export class FailureDetector {
  /** The slow tries, each with the Status with which it was sent. */
  readonly #waiting = new Set<{ status: Status; controller: AbortController }>();
  /** The probes to each URL since its last response. */
  readonly #unanswered = new Map<string, number>();
  #running = false;

  /** forget is told the Status of each try that is given up, and returns whether the client was still using it. */
  constructor(
    private readonly transport: Transport,
    private readonly forget: (status: Status) => boolean,
  ) {}

  /** Makes a try with that Status. Its signal also aborts if the try is better sent to another node. */
  async watch<T>(status: Status, signal: AbortSignal, send: (signal: AbortSignal) => Promise<T>): Promise<T> {
    let leave: (() => void) | undefined;
    const join = (controller: AbortController) => {
      const slowTry = { status, controller };
      this.#waiting.add(slowTry);
      leave = () => this.#waiting.delete(slowTry);
      if (!this.#running) this.#probeAll();
    };

    try {
      return await withAlarm(SLOW_AFTER, join, signal, send);
    } finally {
      leave?.();
    }
  }

  /**
   * Sends a probe to each URL, or stops the detector. It does not wait for earlier probes: behind a load balancer,
   * one may hang at the dead machine while the next reaches a node that lives.
   */
  #probeAll(): void {
    this.#running = this.#waiting.size > 0;
    if (!this.#running) {
      this.#unanswered.clear();
      return;
    }

    for (const node of this.transport.nodes) {
      const unanswered = (this.#unanswered.get(node) ?? 0) + 1;
      this.#unanswered.set(node, unanswered);
      if (unanswered === SILENT_AFTER) this.transport.closeIdleConnections();
      void statusAt(this.transport, node).then((news) => this.#learn(node, news));
    }
    setTimeout(() => this.#probeAll(), INTERVAL).unref();
  }

  /** Gives up the tries that the result of a probe shows to be hopeless. */
  #learn(node: string, news: Status | TryError): void {
    const responded = !(news instanceof TryError) || news.status !== 0;
    if (responded) this.#unanswered.delete(node);
    if (news instanceof TryError) return;

    for (const { status, controller } of this.#waiting) {
      const silent = (this.#unanswered.get(status.node) ?? 0) >= SILENT_AFTER;
      const reason = reasonToGiveUp(status, news, silent);
      if (!reason) continue;

      // Behind a load balancer, idle connections may lead to the dead machine too.
      if (this.forget(status)) this.transport.closeIdleConnections();
      controller.abort(new Error(reason));
    }
  }
}

/** Returns nothing if a try that was sent with `old` should go on waiting. `news` names a leader. */
function reasonToGiveUp(old: Status, news: Status, silent: boolean): string | undefined {
  if (news.cluster_id !== old.cluster_id || news.timeline !== old.timeline) return undefined;

  // A node that lags names a leader of an earlier term.
  const replaced = news.leader !== old.leader && Number(news.term) > Number(old.term);
  if (replaced) return `no answer, and node ${news.leader} leads now`;
  return silent ? `the node no longer answers, but ${news.node} does` : undefined;
}

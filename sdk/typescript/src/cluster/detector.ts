// Detects a failover while requests to the cluster are in flight.
//
// A machine that dies does not close its connections. A request to it would wait for the full timeout, while the
// transaction holds its locks. Slowness alone does not prove a failure, however, because a commit request may be
// waiting for a participant's vote. While a request is slow, the detector therefore polls every node for its Status,
// which names the current leader. See "Following a failover" in docs/design/libraries/cluster.md.
//
// The detector abandons the request if another node has become the leader, or if the target node is silent while others
// respond. The client can then resend the request elsewhere.

import { type Status, statusAt } from "./nodes.js";
import { type Transport, type Try, TryError } from "./try.js";

/** The detector starts to monitor a request after this many milliseconds. */
const SLOW_AFTER = 500;
/** The interval between probes of the same URL, in milliseconds. */
const INTERVAL = 100;
/** The interval while other requests are succeeding. */
const BUSY_INTERVAL = 1000;
/** A URL counts as silent after this many consecutive unanswered probes. */
const SILENT_AFTER = 10;

/** Polls every node's Status for as long as any of the client's requests is slow. */
export class FailureDetector {
  /** The slow requests, and the Status that each was sent with. */
  readonly #waiting = new Set<{ status: Status; abandon(reason: Error): void }>();
  /** The number of probes sent to each URL since its last response. */
  readonly #unanswered = new Map<string, number>();
  #running = false;
  #lastProbe = Number.NEGATIVE_INFINITY;
  #lastSuccess = Number.NEGATIVE_INFINITY;

  /** `forget` is called with the Status of each abandoned request, and returns whether that Status was still cached. */
  constructor(
    private readonly transport: Transport,
    private readonly forget: (status: Status) => boolean,
  ) {}

  /** Waits for the answer to a try, and abandons the try if the request should be resent to another node. */
  async watch<T>(status: Status, sending: Try<T>): Promise<T | TryError> {
    const slowTry = { status, abandon: sending.abandon };
    const timer = setTimeout(() => {
      this.#waiting.add(slowTry);
      if (!this.#running) this.#probeAll();
    }, SLOW_AFTER);

    const answer = await sending.answer;
    clearTimeout(timer);
    this.#waiting.delete(slowTry);
    if (!(answer instanceof TryError)) this.#lastSuccess = performance.now();
    return answer;
  }

  /**
   * Probes every URL, or stops the detector if no request is waiting. It does not wait for earlier probes: behind a
   * load balancer, one probe may hang on the dead machine while the next reaches a live node.
   */
  #probeAll(): void {
    this.#running = this.#waiting.size > 0;
    if (!this.#running) {
      this.#unanswered.clear();
      return;
    }

    setTimeout(() => this.#probeAll(), INTERVAL).unref();

    // If other requests are succeeding, the cluster is probably just busy, and frequent probes would add to its load.
    const now = performance.now();
    if (now - this.#lastSuccess < SLOW_AFTER && now - this.#lastProbe < BUSY_INTERVAL) return;

    this.#lastProbe = now;
    for (const node of this.transport.nodes) {
      const unanswered = (this.#unanswered.get(node) ?? 0) + 1;
      this.#unanswered.set(node, unanswered);

      // The idle connections may all lead to a dead machine, so make the next probe reconnect.
      if (unanswered === SILENT_AFTER) this.transport.closeIdleConnections();
      void statusAt(this.transport, node).then((news) => this.#learn(node, news));
    }
  }

  /** Handles a probe's result, and abandons the requests that are no longer worth waiting for. */
  #learn(node: string, news: Status | TryError): void {
    const responded = !(news instanceof TryError) || news.status !== 0;
    if (responded) this.#unanswered.delete(node);
    if (news instanceof TryError) return;

    for (const { status, abandon } of this.#waiting) {
      const silent = (this.#unanswered.get(status.node) ?? 0) >= SILENT_AFTER;
      const reason = reasonToGiveUp(status, news, silent);
      if (!reason) continue;

      // Behind a load balancer, idle connections may lead to the dead machine too.
      if (this.forget(status)) this.transport.closeIdleConnections();
      abandon(new Error(reason));
    }
  }
}

/**
 * Returns why a request sent with the `old` Status should be abandoned, or undefined to keep waiting. `news` is a fresh
 * Status from a node that knows the leader.
 */
function reasonToGiveUp(old: Status, news: Status, silent: boolean): string | undefined {
  if (news.cluster_id !== old.cluster_id || news.timeline !== old.timeline) return undefined;

  // Compare the terms too, because a lagging node may report the leader of an earlier term.
  const replaced = news.leader !== old.leader && Number(news.term) > Number(old.term);
  if (replaced) return `no response, and node ${news.leader} is now the leader`;
  return silent ? `the node no longer responds, but ${news.node} does` : undefined;
}

// Fetches a node's Status, which describes the cluster as that node sees it. The client uses it to choose a node for
// its requests, and to notice that the leader has changed.

import { type Transport, TryError } from "./try.js";

export interface Status {
  /** A position in the Raft log. A transaction sends it back as `since`, to show that it began after that point. */
  index: string;
  /** The prefix with which this client's transaction ids must start. */
  id_prefix?: string;
  leader?: string;
  term?: string;
  /** Whether the responding node is itself the leader. */
  ready?: boolean;
  cluster_id: string;
  /** A random id that changes when the cluster is restored from a backup or recovered. */
  timeline: string;
  /** The URL that responded, which may belong to a load balancer. */
  node: string;
  /** The value of `performance.now()` when the Status was requested. */
  at: number;
}

/** A gRPC server accepts the connection, and then closes it or responds in HTTP/2. */
function withAdviceOnPort(node: string, error: TryError): TryError {
  // If the server is quick, Node resets the connection without sending the request.
  const { code = "" } = error.details;
  const hungUp = code === "ECONNRESET" || (error.sent && /^(EPIPE|HPE_|ERR_SSL_)/.test(code));
  if (!hungUp) return error;

  const message =
    `${node} sent no HTTP response, so it may be a node's gRPC port; use the HTTP port, which is 7201 by default: ` +
    error.message;
  return new TryError(message, error.status, error.details, error.sent);
}

/** How long a search or a probe waits for a Status, in milliseconds. */
export const STATUS_TIMEOUT = 1000;

/** Fetches the Status from one URL. Returns an error unless the node is the leader or can forward requests to one. */
export async function statusAt(
  transport: Transport,
  node: string,
  timeout = STATUS_TIMEOUT,
): Promise<Status | TryError> {
  const at = performance.now();
  const status = await transport.send<Status>(`${node}/v1/cluster`, timeout).answer;
  if (status instanceof TryError) return withAdviceOnPort(node, status);

  if (!status.leader && !status.ready) return new TryError(`${node} has no known leader`, 503, { reason: "NO_LEADER" });

  // A node that has just started does not know the cluster id until it has applied its Raft log. We cannot use its
  // Status yet, because our requests must include that id.
  if (!status.cluster_id) return new TryError(`${node} is still starting`, 503, { reason: "NOT_READY" });

  return { ...status, node, at };
}

// What one node says about the cluster.

import { type Transport, TryError } from "./try.js";

export interface Status {
  index: string;
  id_prefix?: string;
  leader?: string;
  term?: string;
  ready?: boolean;
  cluster_id: string;
  timeline: string;
  /** The URL that has answered, which may be a load balancer's. */
  node: string;
  /** When it was asked, by performance.now(). */
  at: number;
}

/** Asks one URL for its Status. The result is an error unless that node can take a call to a leader. */
export async function statusAt(transport: Transport, node: string): Promise<Status | TryError> {
  const at = performance.now();
  const status = await transport.send<Status>(`${node}/v1/cluster`, 1000);
  if (status instanceof TryError) return status;

  if (!status.leader && !status.ready) return new TryError(`${node} knows no leader`, 503, { reason: "NO_LEADER" });

  // The node has not applied its log yet, and every node would reject a call without the id.
  if (!status.cluster_id) return new TryError(`${node} is still starting`, 503, { reason: "NOT_READY" });

  return { ...status, node, at };
}

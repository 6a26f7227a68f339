// The two calls that end a run.

import { race, within } from "../support/time.js";
import type { Answer, Cluster, Tries } from "./client.js";
import type { Status } from "./nodes.js";
import { TryError } from "./try.js";

/** The work of a participant that prepares it itself, such as a key-value store or a TCC service. */
export interface Payload {
  /** The registered name. */
  participant: string;
  /** At most 64 KiB as JSON. */
  payload: unknown;
}

export interface Submission {
  [field: string]: unknown;
  receipts: string[];
  own_receipts: string[];
  branches: Payload[];
}

/** Sends a Submit until it is answered. While it is repeated without an answer, the client starts no new run. */
export function submit(
  cluster: Cluster,
  status: Status,
  signal: AbortSignal,
  body: Submission,
  tries: Tries,
): Promise<Answer | TryError> {
  const { onRepeat } = tries;
  tries.onRepeat = () => {
    onRepeat?.();
    // A Submit with payloads may only be waiting for a slow vote, so it stops no other run.
    if (tries.unanswered && body.branches.length === 0) cluster.unanswered.add(answer);
  };

  const answer: Promise<Answer | TryError> = cluster
    .call(status, signal, "", body, tries)
    .finally(() => cluster.unanswered.delete(answer));
  return answer;
}

/** Gives up a run, and returns its outcome if that is certain within a second. */
export async function release(cluster: Cluster, status: Status, id: string, body: object): Promise<string | undefined> {
  // The tries go on after the waiting, or the locks would stay until the run's timeout.
  const tries = within(10_000, undefined, (signal) => cluster.call(status, signal, `/${id}:release`, body));
  const answer = await within(1000, undefined, (signal) => race(tries, signal)).catch(() => undefined);
  return answer instanceof TryError ? undefined : answer?.outcome;
}

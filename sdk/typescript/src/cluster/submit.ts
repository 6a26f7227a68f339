// The two requests that end a run (one execution of a transaction function). Submit asks the cluster to commit the run,
// and Release asks it to roll the run back. Both are safe to repeat, so they are resent if no response arrives.

import { race, within } from "../support/time.js";
import type { Answer, Cluster, Tries } from "./client.js";
import type { Status } from "./nodes.js";
import { TryError } from "./try.js";

/** Work that the cluster asks a participant, such as a key-value store or a TCC service, to prepare. */
export interface Payload {
  /** The name under which the participant is registered with the cluster. */
  participant: string;
  /** Any JSON-serializable value, at most 64 KiB when encoded. */
  payload: unknown;
}

/**
 * The body of a Submit. `receipts` identifies the prepared branches that the agents commit, `own_receipts` those
 * that the caller will commit itself, and `branches` the work that the cluster has yet to prepare.
 */
export interface Submission {
  [field: string]: unknown;
  receipts: string[];
  own_receipts: string[];
  branches: Payload[];
}

/** The bytes of one branch, and of all together. */
const MAX_PAYLOAD = 64 << 10;
const MAX_PAYLOADS = 256 << 10;

/** Returns the words with which every node would refuse the payloads as too large. */
function sizeProblem(branches: Payload[]): string | undefined {
  let total = 0;
  for (const [i, { payload }] of branches.entries()) {
    const size = Buffer.byteLength(JSON.stringify(payload) ?? "");
    if (size > MAX_PAYLOAD) return `branches[${i}].payload: expected at most ${MAX_PAYLOAD} bytes, got ${size} bytes`;
    total += size;
  }
  if (total <= MAX_PAYLOADS) return undefined;
  return `branches: expected payloads of at most ${MAX_PAYLOADS} bytes together, got ${total} bytes`;
}

/**
 * Sends a Submit, and repeats it until the cluster responds. Once a Submit has gone unanswered, new runs wait for it to
 * finish. The cluster is probably down, so they would only hold locks without being able to commit.
 */
export function submit(
  cluster: Cluster,
  status: Status,
  signal: AbortSignal,
  body: Submission,
  tries: Tries,
): Promise<Answer | TryError> {
  // A node closes the connection of a very large request, which would leave the outcome unknown.
  const problem = sizeProblem(body.branches);
  if (problem)
    return Promise.resolve(new TryError(problem, 400, { reason: "INVALID_ARGUMENT", action: "FAIL" }, false));

  const { onRepeat } = tries;
  tries.onRepeat = () => {
    onRepeat?.();
    // A Submit with payloads may just be waiting for a slow vote, so it does not block other runs.
    if (tries.unanswered && body.branches.length === 0) cluster.unanswered.add(answer);
  };

  const answer: Promise<Answer | TryError> = cluster
    .call(status, signal, "", body, tries)
    .finally(() => cluster.unanswered.delete(answer));
  return answer;
}

/** The response to a Release. `failure` says why an agent has terminated the run's session at `participant`. */
export interface Released {
  outcome?: string;
  failure?: string;
  participant?: string;
}

/**
 * Asks the cluster to roll back a run. Returns its response, which is empty unless it arrives within one second, or
 * before `patience` aborts.
 */
export async function release(
  cluster: Cluster,
  status: Status,
  id: string,
  body: object,
  patience?: AbortSignal,
): Promise<Released> {
  // Keep trying in the background after the wait ends, or the locks would be held until the run times out.
  const tries = within(10_000, undefined, (signal) => cluster.call<Released>(status, signal, `/${id}:release`, body));
  const answer = await race(tries, undefined, 1000)
    .catch(() => patience && race(tries, patience))
    .catch(() => undefined);
  return answer instanceof TryError ? {} : (answer ?? {});
}

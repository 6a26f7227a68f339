// The part of queues.test.ts that runs in a new process, after its imports.

import assert from "node:assert/strict";
import { Client, currentId } from "concordat";
import { enableTestMode } from "concordat/testing";
import type { Queue } from "./queue-kinds.js";

/** Prints the queues that ran a job in a wrong context. */
export async function check(queues: Record<string, Queue>): Promise<void> {
  enableTestMode();
  const wrong: string[] = [];

  for (const [name, queue] of Object.entries(queues)) {
    for (const isPaused of queue.pause ? [false, true] : [false]) {
      const requests = [true, false, true, true, false];
      await share(queue, requests, isPaused).catch((error) =>
        wrong.push(`${name}: ${error.errorName ?? error.message}`),
      );
    }
  }
  console.log(JSON.stringify(wrong));
}

/** Enqueues a job for each request in the same tick. A request is a transaction if its element is true. */
async function share(queue: Queue, requests: boolean[], isPaused: boolean): Promise<void> {
  const started = requests.map(() => Promise.withResolvers<void>());
  const gates = requests.map(() => Promise.withResolvers<void>());

  const results = requests.map((isTransaction, i) => {
    const work = async () => {
      const seen = Promise.withResolvers<string | undefined>();
      started[i]?.resolve();
      await gates[i]?.promise;

      const own = currentId();
      queue.add(async () => seen.resolve(await Promise.resolve().then(currentId)));
      assert.equal(currentId(), own, "enqueuing has changed the context");
      return (await seen.promise) === own;
    };
    return isTransaction ? new Client().transaction(work).then(({ value }) => value) : work();
  });
  const all = Promise.allSettled(results).then(() => Promise.all(results));
  all.catch(() => {}); // it is awaited below

  await Promise.all(started.map(({ promise }) => promise));
  if (isPaused) queue.pause?.();
  for (const gate of gates) gate.resolve();
  await new Promise(setImmediate);
  if (isPaused) queue.resume?.();
  const afterResuming = currentId();

  assert.ok((await all).every(Boolean), "a job ran in another request");
  assert.equal(afterResuming, undefined, "resuming has changed the context");
}

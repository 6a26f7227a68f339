// In-memory queues that all requests share. Each runs one job or one batch at a time.

import { createRequire } from "node:module";

type Job = () => Promise<void>;

const require = createRequire(import.meta.url); // some of the packages have no types
const run = async (job: Job) => await job();

const pQueue = new (require("p-queue-8").default)({ concurrency: 1 });
const lock = new (require("async-lock"))();
const limiter = new (require("bottleneck"))({ maxConcurrent: 1 });
const fastQueue = require("fastq").promise(run, 1);
const asyncQueue = require("async").queue(run, 1);
const loader = new (require("dataloader"))((jobs: Job[]) => Promise.all(jobs.map(run)), { cache: false });

export const queues: Record<string, (job: Job) => Promise<void>> = {
  "p-queue": (job) => pQueue.add(job),
  "async-lock": (job) => lock.acquire("key", job),
  bottleneck: (job) => limiter.schedule(job),
  fastq: (job) => fastQueue.push(job),
  async: (job) => asyncQueue.pushAsync(job),
  dataloader: (job) => loader.load(job),
};

// Every supported way to enqueue a job. This file does not import the library, so that a test can choose the order.

export type Job = () => Promise<unknown>;
type Done = (error?: unknown) => void;

export interface Queue {
  add(job: Job): unknown;
  pause?(): unknown;
  resume?(): unknown;
}

/** For each variable, its module and the export that it holds. A CommonJS `default` may be the module itself. */
export const IMPORTS = {
  PQueue6: ["p-queue-6", "default"],
  PQueue7: ["p-queue-7", "default"],
  PQueue8: ["p-queue-8", "default"],
  PQueue9: ["p-queue-9", "default"],
  PQueue10: ["p-queue", "default"],
  AsyncLock: ["async-lock", "default"],
  Bottleneck: ["bottleneck", "default"],
  BottleneckLight: ["bottleneck/light.js", "default"],
  fastq: ["fastq", "default"],
  fastqPromise: ["fastq", "promise"],
  async2: ["async-2", "default"],
  async2Queue: ["async-2", "queue"],
  async2File: ["async-2/queue.js", "default"],
  async3: ["async", "default"],
  async3Queue: ["async", "queue"],
  async3File: ["async/queue.js", "default"],
  DataLoader1: ["dataloader-1", "default"],
  DataLoader2: ["dataloader", "default"],
};

const withPromise = async (job: Job) => await job();
const withCallback = (job: Job, done: Done) => void job().then(() => done(), done);

/** Creates queues that run one job, or one batch, at a time. */
export function createQueues(imported: object): Record<string, Queue> {
  const from = Object(imported);
  const queues: Record<string, Queue> = {};
  const define = (name: string, queue: unknown, method: string, toArguments = (job: Job): unknown[] => [job]) => {
    const { pause, resume, start } = Object(queue);
    queues[name] = {
      add: (job) => Object(queue)[method](...toArguments(job)),
      pause: pause?.bind(queue),
      resume: (resume ?? start)?.bind(queue),
    };
  };
  const asCallback = (job: Job) => (done: Done) => withCallback(job, done);

  for (const major of [6, 7, 8, 9, 10]) {
    const PQueue = from[`PQueue${major}`].default ?? from[`PQueue${major}`];
    define(`p-queue ${major}`, new PQueue({ concurrency: 1 }), "add");
    define(
      `p-queue ${major}, a subclass`,
      new (class extends PQueue {})(...([{ concurrency: 1 }] as unknown as [])),
      "addAll",
      (job) => [[job]],
    );
  }

  define("async-lock", new from.AsyncLock(), "acquire", (job) => ["key", job]);
  define("async-lock, keys and callbacks", new from.AsyncLock(), "acquire", (job) => [
    ["a", "b"],
    asCallback(job),
    () => {},
  ]);

  const limiter = (Class = from.Bottleneck) => new Class({ maxConcurrent: 1 });
  define("Bottleneck", limiter(), "schedule", (job) => [{ priority: 1 }, job]);
  define("Bottleneck, submit", limiter(), "submit", (job) => [withCallback, job, null]);
  define("Bottleneck, wrap", { run: limiter().wrap(withPromise) }, "run");
  define("Bottleneck, chained", new from.Bottleneck().chain(limiter()), "schedule");
  define("Bottleneck, light", limiter(from.BottleneckLight), "schedule");

  for (const method of ["push", "unshift"]) {
    define(`fastq, ${method}`, from.fastq(withCallback, 1), method);
    define(`fastq, promise, ${method}`, from.fastqPromise(withPromise, 1), method);
  }

  for (const major of [2, 3]) {
    const async = from[`async${major}`];
    define(`async ${major}`, async.queue(withCallback, 1), "push");
    define(`async ${major}, by name`, from[`async${major}Queue`](withPromise, 1), "unshift");
    define(`async ${major}, by name, with a callback`, from[`async${major}Queue`](withCallback, 1), "push");
    define(`async ${major}, by file`, from[`async${major}File`](withPromise, 1), "push", (job) => [[job]]);

    let priority = 0;
    define(`async ${major}, priorities`, async.priorityQueue(withPromise, 1), "push", (job) => [job, priority--]);
  }

  for (const major of [1, 2]) {
    const load = (jobs: Job[]) => Promise.all(jobs.map(withPromise));
    define(`DataLoader ${major}`, new from[`DataLoader${major}`](load), "load");
  }
  return queues;
}

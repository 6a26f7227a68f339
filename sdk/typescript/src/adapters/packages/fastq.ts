// The queues of fastq are closures, and `import fastq from "fastq"` may have run before this library was loaded. So the
// patch goes into fastq's private class Task, which all queues share. fastq starts a waiting job like this:
//
//   task.next = null;
//   worker.call(context, task.value, task.worked);
//
// Normally that happens inside the `release` of the task before it. The patch then enters the job's context when
// `worked` is read, and leaves it when `release` returns.

import { JobContext, type Method } from "./job.js";
import type { LoadedModule } from "./watch.js";

const RELEASE = Symbol("release");
const WORKED = Symbol("worked");
const NEXT = Symbol("next");
const CONTEXT = Symbol("context");

interface Task {
  [RELEASE]: Method;
  [WORKED]: Method;
  [NEXT]: Task | null;
  [CONTEXT]?: JobContext;
}

/** Whether a task's `release` is running, and has not started the next job yet. */
let isReleasing = false;

export function patchFastq({ exports: fastq }: LoadedModule): void {
  const prototype = typeof fastq === "function" && findTaskPrototype(fastq);
  if (prototype) Object.defineProperties(prototype, Object.getOwnPropertyDescriptors(accessors));
}

/** Creates a queue, and catches its first task as that sets a property. fastq exposes a task in no other way. */
function findTaskPrototype(fastq: Method): object | undefined {
  let prototype: object | undefined;
  Reflect.defineProperty(Object.prototype, "worked", {
    configurable: true,
    set() {
      prototype = Object.getPrototypeOf(this);
    },
  });
  try {
    fastq(() => {}, 1);
  } finally {
    Reflect.deleteProperty(Object.prototype, "worked");
  }
  return prototype;
}

const accessors: ThisType<Task> = {
  get release() {
    return release as Method;
  },
  /** fastq sets this whenever it enqueues a job. */
  set release(original: Method) {
    this[RELEASE] = original;
    this[CONTEXT] = new JobContext();
  },

  get worked() {
    if (isReleasing) this[CONTEXT]?.enter();
    isReleasing = false;
    return this[WORKED];
  },
  set worked(original: Method) {
    this[WORKED] = original;
    this[CONTEXT] = undefined; // only the constructor gets here, and a spare task must not retain a request
  },

  get next() {
    return this[NEXT];
  },
  set next(task: Task | null) {
    this[NEXT] = task;
    if (task && !(WORKED in task)) adopt(task);
    if (!task && !isReleasing && this[CONTEXT]?.crossesTransaction) interceptWorker(this);
  },
};

/** fastq recurses through this function if jobs finish synchronously, so it adds only one frame to the stack. */
function release(this: Task, holder: Task): void {
  const previous = new JobContext();
  this[CONTEXT] = undefined;
  isReleasing = true;
  try {
    this[RELEASE](holder);
  } finally {
    isReleasing = false;
    previous.enter();
  }
}

/**
 * Runs a job in its own context if `resume` or a higher concurrency starts it. Neither the queue nor its worker can be
 * reached, and entering the context would leave the caller of `resume` in it. So this replaces `call` for the one use
 * that follows. Any other function that gets here is called as usual.
 */
function interceptWorker(task: Task): void {
  const { call } = Function.prototype;
  Function.prototype.call = function (this: Method, receiver: unknown, ...args: unknown[]) {
    Function.prototype.call = call;
    const context = args[1] === task[WORKED] ? task[CONTEXT] : undefined;
    return context ? context.call(this, receiver, args) : Reflect.apply(this, receiver, args);
  };
}

/** Lets the accessors take effect on a task that is older than the patch, once it is linked to a newer one. */
function adopt(task: Task): void {
  const { worked, release, next } = Object(task);
  for (const name of Object.keys(accessors)) Reflect.deleteProperty(task, name);
  Object.assign(task, { next, release, worked });
  if (Object(task).value !== null) task[CONTEXT] = new JobContext(); // it is being enqueued, and not recycled
}

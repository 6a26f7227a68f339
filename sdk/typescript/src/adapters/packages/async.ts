// The queues of the async package are closures, and `import { queue } from "async"` may have run before this library
// was loaded. So the patch goes into the class of the list that holds a queue's tasks, which all queues share. A queue's
// `process` takes a task from that list just before it calls the worker, and the list then enters the task's context.
//
// A worker's callback calls `process` too, and must get its own context back. That takes a patch on each queue. A queue
// that the library could not reach switches contexts only if none of the application's code is on the stack.

import { dirname, sep } from "node:path";
import { getCallSites } from "node:util";
import { current } from "../../request/context.js";
import type { Request } from "../../request/request.js";
import { named } from "../../wire/errors.js";
import { markWrapped } from "../wrapped.js";
import { decorateMethod, JobContext, type Method } from "./job.js";
import type { LoadedModule } from "./watch.js";

interface Queue {
  _tasks?: { shift?: unknown };
}

/** The property of a task that holds its context. It is not enumerable, because `workersList` exposes the tasks. */
const CONTEXT = Symbol("context");

/** The list whose tasks are being taken by a method that will restore the context. */
let restoredList: unknown;

/** Patches the package's main file. */
export function patchAsync({ exports, filename }: LoadedModule): void {
  for (const name of ["queue", "priorityQueue", "cargo", "cargoQueue"]) {
    decorateMethod(exports, name, (factory) => patchFactory(factory, filename));
    if (exports?.default?.[name]) exports.default[name] = exports[name];
  }
}

/** Patches a file that exports a single factory, such as `async/queue`. */
export function patchAsyncFactory(module: LoadedModule): void {
  decorateMethod(module, "exports", (factory) => patchFactory(factory, module.filename));
}

function patchFactory(factory: Method, filename: string): Method {
  const sample: Queue = Object(factory(() => {}, 1));
  if (typeof sample._tasks?.shift !== "function" || Array.isArray(sample._tasks)) return factory;

  const prototype = Object.getPrototypeOf(sample._tasks);
  if (markWrapped(prototype)) {
    patchList(prototype, dirname(filename));
    if (Symbol.iterator in sample && "tail" in sample._tasks) catchNewQueues(prototype);
  }

  return new Proxy(factory, { apply: (...call) => patchQueue(Reflect.apply(...call) as Queue) });
}

function patchQueue(queue: Queue): Queue {
  if (markWrapped(queue)) decorateMethod(queue, "process", (process) => restoring(process, () => queue._tasks));
  return queue;
}

/**
 * Reaches the queues of a version 3 factory that was imported before the patch. Such a factory constructs the list, and
 * passes the queue to `Object.defineProperties` before any other code can run.
 */
function catchNewQueues(listPrototype: object): void {
  Object.defineProperty(listPrototype, "tail", {
    set(value) {
      const list = Object.defineProperty(this, "tail", { value, writable: true, enumerable: true, configurable: true });
      const { defineProperties } = Object;

      Reflect.set(Object, "defineProperties", (object: Queue, properties: PropertyDescriptorMap) => {
        Object.defineProperties = defineProperties;
        return defineProperties(object?._tasks === list ? patchQueue(object) : object, properties);
      });
    },
  });
}

/** Returns a method that lets a list switch the context, and returns to the previous one afterwards. */
function restoring(method: Method, listOf: (receiver: unknown) => unknown): Method {
  return function (...args) {
    const outer = restoredList;
    restoredList = listOf(this);
    try {
      return new JobContext().call(method, this, args);
    } finally {
      restoredList = outer;
    }
  };
}

function patchList(prototype: object, directory: string): void {
  for (const name of ["push", "unshift", "insertBefore"]) {
    decorateMethod(
      prototype,
      name,
      (insert) =>
        function (...args) {
          Reflect.defineProperty(Object(args.at(-1)), CONTEXT, { value: new JobContext(), configurable: true });
          return insert.apply(this, args);
        },
    );
  }

  decorateMethod(
    prototype,
    "shift",
    (shift) =>
      function () {
        const task = shift.call(this);
        const context: JobContext | undefined = Object(task)[CONTEXT];
        if (this === restoredList) context?.enter();
        else if (context?.crossesTransaction) enterForGood(context, directory);
        return task;
      },
  );

  // This method calls `shift`, but starts no job.
  decorateMethod(prototype, "empty", (empty) => restoring(empty, (list) => list));
}

/** Enters a job's context although nothing will leave it again. `directory` has the package's own code. */
function enterForGood(context: JobContext, directory: string): void {
  const isOwn = (file: string) => ["node:", directory + sep, __dirname + sep].some((start) => file.startsWith(start));
  if (getCallSites(50, { sourceMap: false }).every(({ scriptName }) => isOwn(scriptName))) {
    context.enter();
    return;
  }

  // The job and the code that called the previous job's callback have to share a context. Choose a transaction and fail
  // it, so that nothing is committed or lost silently.
  refuse(current());
  refuse(context.request);
  if (context.request) context.enter();
}

function refuse(request?: Request): void {
  if (!request || request.ended) return;

  request.failures.fail(
    "rollback-only",
    named(
      "context-lost",
      "a queue of the async package cannot keep the jobs of two requests apart, because it was set up before concordat " +
        'was loaded; put import "concordat" first in the entry file',
    ),
  );
}

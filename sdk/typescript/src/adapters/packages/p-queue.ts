// p-queue is an ES module since version 7, and Node does not list the ES modules that it has loaded. But its class
// extends eventemitter3, which is CommonJS, and a new queue emits "idle". That event reveals every copy of the class.

import { markWrapped } from "../wrapped.js";
import { bindJob, decorateMethod } from "./job.js";
import type { LoadedModule } from "./watch.js";

export function findPQueues(module: LoadedModule, wasLoadedEarlier: boolean): void {
  const emitter = module.exports?.prototype;
  if (!emitter) return;

  decorateMethod(
    emitter,
    "emit",
    (emit) =>
      function (...args) {
        if (args[0] === "idle" || args[0] === "add") patchClassOf(this);
        return emit.apply(this, args);
      },
  );

  // A queue that exists already would show itself only after it had taken a job. Look for its class where the
  // application would find it.
  if (!wasLoadedEarlier) return;
  try {
    patchClassOf(module.require("p-queue").default.prototype);
  } catch {} // eventemitter3 has other users
}

/** Patches the class in an object's prototype chain that is p-queue's own, if there is one. */
function patchClassOf(queue: unknown): void {
  let prototype = Object(queue);
  if (!("onIdle" in prototype && "addAll" in prototype)) return;
  while ("addAll" in Object(Object.getPrototypeOf(prototype))) prototype = Object.getPrototypeOf(prototype);
  if (!markWrapped(prototype)) return;

  decorateMethod(
    prototype,
    "add",
    (add) =>
      function (job, ...rest) {
        return add.call(this, bindJob(job), ...rest);
      },
  );
}

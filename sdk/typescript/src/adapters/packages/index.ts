// Patches the packages that an application uses without passing them to the library, such as its in-memory queues.
// Importing this file is enough.
//
// A queue starts a job in the async context of the job before it. Without a patch, the job's statements would commit or
// roll back with another request.

import { patchAsync, patchAsyncFactory } from "./async.js";
import { patchAsyncLock } from "./async-lock.js";
import { patchBottleneck } from "./bottleneck.js";
import { patchDataLoader } from "./dataloader.js";
import { patchFastq } from "./fastq.js";
import { patchNext } from "./next.js";
import { findPQueues } from "./p-queue.js";
import { patchWhenLoaded } from "./watch.js";

patchWhenLoaded([
  { name: "async", file: /^dist\/async\.js$/, patch: patchAsync },
  { name: "async", file: /^(queue|priorityQueue|cargo|cargoQueue)\.js$/, patch: patchAsyncFactory },
  { name: "async-lock", file: /^lib\/index\.js$/, patch: patchAsyncLock },
  { name: "bottleneck", file: /^(lib\/Bottleneck|light|es5)\.js$/, patch: patchBottleneck },
  { name: "dataloader", file: /^index\.js$/, patch: patchDataLoader },
  { name: "eventemitter3", file: /^index\.js$/, patch: findPQueues },
  { name: "fastq", file: /^queue\.js$/, patch: patchFastq },
  { name: "next", file: /^dist\/server\/app-render\/work-async-storage\.external\.js$/, patch: patchNext },
]);

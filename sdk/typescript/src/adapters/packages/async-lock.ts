import { bindJob, decorateMethod } from "./job.js";
import type { LoadedModule } from "./watch.js";

export function patchAsyncLock({ exports: AsyncLock }: LoadedModule): void {
  decorateMethod(
    AsyncLock?.prototype,
    "acquire",
    (acquire) =>
      function (key, job, callback, ...rest) {
        // async-lock passes a callback to a job that has exactly one parameter, so the number must not change.
        const bound = bindJob(job);
        const takesCallback = typeof bound === "function" && Object(job).length === 1;
        return acquire.call(
          this,
          key,
          takesCallback ? (done: unknown) => bound(done) : bound,
          bindJob(callback),
          ...rest,
        );
      },
  );
}

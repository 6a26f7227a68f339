import { bindJob, decorateMethod } from "./job.js";
import type { LoadedModule } from "./watch.js";

/** Patches the private method that receives the jobs of `schedule`, `submit` and `wrap`. */
export function patchBottleneck({ exports: Bottleneck }: LoadedModule): void {
  decorateMethod(
    Bottleneck?.prototype,
    "_receive",
    (receive) =>
      function (job) {
        // This covers retries and chained limiters. The job's function stays as it is, because events expose it.
        decorateMethod(job, "doExecute", bindJob);
        return receive.call(this, job);
      },
  );
}

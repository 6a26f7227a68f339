// Next.js collects the evictions of `revalidateTag` and `revalidatePath`, and applies them when the request ends. A
// service's callbacks run later than that, so their evictions would be lost.
//
// The public `after` does not help: it applies evictions only once for a request, so it loses those of a callback that
// follows the application's own `after`, or another callback. This file uses the function behind it.

import { application } from "../../request/application.js";
import { namedText } from "../../wire/errors.js";
import type { LoadedModule } from "./watch.js";

export function patchNext(module: LoadedModule): void {
  const { workAsyncStorage } = module.exports;
  const { aroundServiceCallback: others } = application; // a process may have several copies of Next.js

  application.aroundServiceCallback = (callback) => {
    const work = workAsyncStorage?.getStore();
    if (!work) return others(callback);
    return (findWithExecuteRevalidates(module) ?? runAndWarn)(work, callback);
  };
}

function findWithExecuteRevalidates(module: LoadedModule): typeof runAndWarn | undefined {
  try {
    return module.require("../revalidation-utils").withExecuteRevalidates;
  } catch {
    return undefined;
  }
}

let hasWarned = false;

function runAndWarn(_work: unknown, callback: () => unknown): unknown {
  if (!hasWarned) {
    process.emitWarning(
      namedText(
        "unsupported-framework",
        "with this version of Next.js, revalidateTag() and revalidatePath() have no effect in a service's afterCommit() " +
          "or afterRollback() callback; use Next.js 16",
      ),
      "ConcordatWarning",
    );
  }
  hasWarned = true;
  return callback();
}

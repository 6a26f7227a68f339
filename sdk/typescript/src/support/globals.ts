// npm may install several copies of this library in one process, for example one below a generated API client. If each
// had its own state, the work of one would escape the transactions of another. So the state belongs to the process.

/** The version in package.json. Copies use each other's internal objects, so their versions must be equal. */
export const VERSION = "0.1.0";

/** Returns the value that all copies of the library have under a name. The first one to ask provides it. */
export function processWide<T>(name: string, initial: T): T {
  const key = Symbol.for(`concordat.${name}`);
  const globals = globalThis as { [key]?: T };
  globals[key] ??= initial;
  return globals[key];
}

const firstVersion = processWide<string>("version", VERSION);
if (firstVersion !== VERSION) {
  throw new Error(
    `this process has loaded concordat ${firstVersion} and ${VERSION}, which cannot share transactions; ` +
      "find them with 'npm ls concordat', and install the same version everywhere",
  );
}

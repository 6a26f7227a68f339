// npm may install several copies of this library, for example one nested under a generated API client. If each copy had
// its own state, work done through one would escape the transactions of another. All copies in a process therefore
// share their state through `globalThis`.

/**
 * The version in package.json; the Makefile replaces both in the tarball. All copies must have the same version, because
 * they share internal objects.
 */
export const VERSION = "0.1.0";

/** Returns the value that all copies of the library share under `name`. The first caller supplies it as `initial`. */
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
      "find them with 'npm ls concordat', and install the same version everywhere [unsupported-framework]",
  );
}

// Bun and Deno imitate Node's API, but do not report a response body that was cut off. If the application then repeated
// the call, both calls would commit. The check is here because every entry point loads this file.
const otherRuntime = ["Bun", "Deno"].find((name) => name.toLowerCase() in process.versions);
if (otherRuntime) {
  throw new Error(
    `concordat cannot run on ${otherRuntime}, where a repeated call could commit twice; ` +
      "run the application with Node.js 26 or newer [unsupported-runtime]",
  );
}

// Finds every copy of a package that the process loads, before or after this library, without loading any itself.
//
// This works for CommonJS files, also if an ES module imports them. Node's public hook, `registerHooks`, does not
// report a file's exports, and changes how all other modules are loaded.

import Module from "node:module";
import { markWrapped } from "../wrapped.js";

export type LoadedModule = Pick<NodeJS.Module, "exports" | "filename" | "require">;

export interface Patch {
  /** The package's name. It also matches an alias that adds a version, such as `async-2` or `async2`. */
  name: string;
  /** The file's path inside the package. */
  file: RegExp;
  /** Must leave a module alone if it lacks what the patch needs, because any dependency can bring any version. */
  patch(module: LoadedModule, wasLoadedEarlier: boolean): void;
}

const PACKAGE_FILE = /.*\/node_modules\/([^/]+)\/(.+)/;
const VERSION_SUFFIX = /^([-_]?v?\d+)?$/;

/** Applies each patch to the matching modules that are loaded now, and to those that are loaded later. */
export function patchWhenLoaded(patches: Patch[]): void {
  const { prototype, _cache: cache = {} } = Module as unknown as {
    prototype: { load?(this: LoadedModule, ...args: unknown[]): unknown };
    _cache?: NodeJS.Dict<NodeJS.Module>;
  };
  const { load } = prototype;
  if (!load || !markWrapped(prototype)) return;

  const inspected = new WeakSet<LoadedModule>();
  const inspect = (module: LoadedModule, wasLoadedEarlier: boolean) => {
    if (inspected.has(module)) return;
    inspected.add(module);

    const [, directory, path] = PACKAGE_FILE.exec(module.filename?.replaceAll("\\", "/")) ?? [];
    if (!directory || !path) return;

    for (const { name, file, patch } of patches) {
      if (directory.startsWith(name) && VERSION_SUFFIX.test(directory.slice(name.length)) && file.test(path))
        patch(module, wasLoadedEarlier);
    }
  };

  prototype.load = function (...args) {
    const result = load.apply(this, args);
    inspect(this, false);
    return result;
  };

  const inspectCache = () => {
    for (const module of Object.values(cache)) if (module?.loaded) inspect(module, true);
  };
  inspectCache();

  // Node bypasses `load` if an asynchronous loader hook supplies the source, so look again after the current imports.
  void Promise.resolve().then(inspectCache);
}

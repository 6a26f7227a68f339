// Gives each request in a transaction its own view of a DataLoader, with its own batches and cache. A shared batch
// would run in one request's transaction, and a shared cache would keep rows that may yet be rolled back.
//
// Code outside a transaction uses the loader itself, and so keeps its batches and its cache. A view sees the values
// that such code has primed, but not those that it has loaded, which may predate the transaction's own writes. Clearing
// a key clears it everywhere.

import { current } from "../../request/context.js";
import type { Request } from "../../request/request.js";
import { bindJob, decorateMethod, type Method } from "./job.js";
import type { LoadedModule } from "./watch.js";

interface Cache {
  get(key: unknown): object | undefined;
  set(key: unknown, promise: object): unknown;
}

/** The private members of a loader. */
interface Loader {
  _batchLoadFn: Method;
  // Version 2.
  _batch?: object | null;
  _batchScheduleFn?: Method;
  _cacheMap?: Cache | null;
  // Version 1.
  _queue?: unknown[];
  _promiseCache?: Cache;
}

const views = new WeakMap<Loader, Map<Request, Loader>>();

/** The cache entries that were primed outside a transaction. */
const primed = new WeakSet<object>();

export function patchDataLoader({ exports: DataLoader }: LoadedModule): void {
  const prototype = DataLoader?.prototype;
  const { clear, loadMany } = prototype ?? {};
  if (!clear || !loadMany) return;

  /** Returns the current request's view of a loader, or undefined outside a transaction. */
  const viewOf = (loader: Loader): Loader | undefined => {
    const request = current();
    if (!request) return undefined;

    const byRequest = views.getOrInsertComputed(loader, () => new Map());
    return byRequest.getOrInsertComputed(request, () => {
      for (const other of byRequest.keys()) if (other.ended) byRequest.delete(other);
      return createView(loader, clear);
    });
  };

  decorateMethod(
    prototype,
    "load",
    (load) =>
      function (...args) {
        const loader = this as Loader;
        const view = viewOf(loader);
        if (!view && loader._batch === null) bindBatches(loader);
        return load.apply(view ?? loader, args);
      },
  );

  decorateMethod(
    prototype,
    "prime",
    (prime) =>
      function (...args) {
        const loader = this as Loader;
        const view = viewOf(loader);
        if (view) prime.apply(view, args);
        else notePrimed(loader, () => prime.apply(loader, args));
        return loader;
      },
  );

  for (const name of ["clear", "clearAll"]) {
    decorateMethod(
      prototype,
      name,
      (original) =>
        function (...args) {
          const loader = this as Loader;
          viewOf(loader); // a new view must remember the key too
          for (const view of views.get(loader)?.values() ?? []) original.apply(view, args);
          return original.apply(loader, args);
        },
    );
  }
}

const cacheProperty = (loader: Loader) => ("_promiseCache" in loader ? "_promiseCache" : "_cacheMap");

/** Creates a view for the current request. `clear` is the unpatched method, which a batch calls if it fails. */
function createView(loader: Loader, clear: Method): Loader {
  const property = cacheProperty(loader);
  const shared = loader[property];

  return Object.assign(Object.create(loader), {
    _batch: null,
    _queue: [],
    _batchLoadFn: bindJob((keys: unknown) => loader._batchLoadFn(keys)),
    [property]: shared && new ViewCache(shared),
    clear,
  });
}

/** Keeps the batches of ordinary requests out of a transaction in which a custom scheduler dispatches them. */
function bindBatches(loader: Loader): void {
  decorateMethod(
    loader,
    "_batchScheduleFn",
    (schedule) =>
      function (dispatch) {
        return schedule.call(this, bindJob(dispatch));
      },
  );
}

/** Records the entry that `prime` adds, if any, without another access to a cache that may be the application's. */
function notePrimed(loader: Loader, prime: () => unknown): void {
  const property = cacheProperty(loader);
  const cache = loader[property];
  if (!cache) return void prime();

  loader[property] = {
    get: (key) => cache.get(key),
    set: (key, promise) => primed.add(promise) && cache.set(key, promise),
  };
  try {
    prime();
  } finally {
    loader[property] = cache;
  }
}

/** A request's own cache, which falls back on the primed entries of the loader's cache. */
class ViewCache implements Cache {
  /** A cleared key stays in the map, so that the request does not fall back on a value that predates its write. */
  readonly #own = new Map<unknown, object | undefined>();
  #shared?: Cache;

  constructor(shared: Cache) {
    this.#shared = shared;
  }

  get(key: unknown): object | undefined {
    if (this.#own.has(key)) return this.#own.get(key);

    const promise = this.#shared?.get(key);
    return promise && primed.has(promise) ? promise : undefined;
  }

  set(key: unknown, promise: object): void {
    this.#own.set(key, promise);
  }

  delete(key: unknown): void {
    this.#own.set(key, undefined);
  }

  clear(): void {
    this.#own.clear();
    this.#shared = undefined;
  }
}

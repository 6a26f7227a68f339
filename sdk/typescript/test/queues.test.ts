// Tests that a job keeps the context of the request that enqueued it. test/sdk does that with a real database.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { execFile } from "node:child_process";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { afterCommit, Client, currentId, outside } from "concordat";
import { enableTestMode } from "concordat/testing";
import fastify from "fastify";
import { followTransaction } from "../dist/request/callback.js";
import { createQueues, IMPORTS } from "./queue-kinds.js";

async function run(type: string, lines: string[], ...options: string[]): Promise<unknown> {
  const args = [...options, `--input-type=${type}`, "--eval", lines.join(";\n")];
  const { stdout } = await promisify(execFile)(process.execPath, args, { cwd: join(__dirname, "..") });
  return JSON.parse(stdout);
}

for (const type of ["module", "commonjs"]) {
  const isModule = type === "module";
  const library = isModule ? 'import "concordat"' : 'require("concordat")';
  const packages = Object.entries(IMPORTS).map(([variable, [path, name]]) => {
    if (isModule) return `import { ${name} as ${variable} } from "${path}"`;
    return `const ${variable} = require("${path}")${name === "default" ? "" : `.${name}`}`;
  });
  const create = [
    `const load = process.getBuiltinModule("module").createRequire(${JSON.stringify(__filename)})`,
    `const queues = load("./queue-kinds.js").createQueues({ ${Object.keys(IMPORTS)} })`,
  ];
  const check = 'load("./queue-checks.js").check(queues)';

  // The library cannot reach these queues, and their workers could go on after calling back. Each is tried twice.
  const refused = (...names: string[]) => names.flatMap((name) => Array(2).fill(`${name}: context-lost`));

  test(`jobs keep their context if a ${type} file imports the library first`, async () => {
    assert.deepEqual(await run(type, [library, ...packages, ...create, check]), []);
  });

  test(`jobs keep their context if a ${type} file imports the queues first`, async () => {
    assert.deepEqual(
      await run(type, [...packages, library, ...create, check]),
      refused("async 2, by name, with a callback"),
    );
  });

  test(`jobs keep their context if a ${type} file creates the queues before the library is loaded`, async () => {
    const names = [2, 3].flatMap((major) => [`async ${major}`, `async ${major}, by name, with a callback`]);
    assert.deepEqual(await run(type, [...packages, ...create, check]), refused(...names));
  });
}

test("the first job of a paused p-queue that is older than the library keeps its context", async () => {
  const lines = [
    // p-queue 10 needs no patch, so let the library find version 8 under that name.
    'const Module = require("node:module")',
    'Module.registerHooks({ resolve: (name, context, next) => next(name === "p-queue" ? "p-queue-8" : name, context) })',
    'const queue = new (require("p-queue").default)({ autoStart: false })',
    'const { isOutside, outside } = require("concordat/adapter")',
    "outside(() => queue.add(isOutside)).then(console.log)",
    "queue.start()",
  ];
  assert.equal(await run("commonjs", lines), true);
});

test("jobs keep their context if a loader hook supplies the source of a package", async () => {
  const hook = `import { readFileSync } from "node:fs";
    export async function load(url, context, next) {
      return { ...(await next(url, context)), ...(url.includes("async-lock") && { source: readFileSync(new URL(url)) }) };
    }`;
  const lines = [
    'import { isOutside, outside } from "concordat/adapter"',
    'import AsyncLock from "async-lock"',
    "const lock = await new AsyncLock()",
    'lock.acquire("key", async () => {})',
    'console.log(await outside(() => lock.acquire("key", isOutside)))',
  ];
  assert.equal(await run("module", lines, `--loader=data:text/javascript,${encodeURIComponent(hook)}`), true);
});

test("the library loads none of the packages itself", async () => {
  const others = 'Object.keys(require.cache).filter((file) => file.includes("node_modules"))';
  const loaded = await run("commonjs", ['require("concordat")', `console.log(JSON.stringify(${others}))`]);
  assert.deepEqual(
    Object(loaded).filter((file: string) => !file.includes("@opentelemetry")),
    [],
  );
});

const imported = Object.fromEntries(
  Object.entries(IMPORTS).map(([variable, [path = "", name = ""]]) => [
    variable,
    name === "default" ? require(path) : require(path)[name],
  ]),
);

function transactions(t: TestContext) {
  t.after(enableTestMode().disable);
  return <T>(work: () => Promise<T>) => new Client().transaction(work).then(({ value }) => value);
}

test("another AsyncLocalStorage is left as the queue passes it on", async () => {
  const tenant = new AsyncLocalStorage<string>();
  const queues = createQueues(imported);

  for (const name of ["p-queue 8", "async-lock", "fastq, push", "async 3", "DataLoader 2"]) {
    const seen = ["first", "second"].map((value) => {
      const { promise, resolve } = Promise.withResolvers();
      tenant.run(value, () => queues[name]?.add(async () => resolve(tenant.getStore())));
      return promise;
    });
    assert.deepEqual(await Promise.all(seen), ["first", "first"], name);
  }
});

test("a job's afterCommit does not wait for the ordinary transaction of the job before it", async () => {
  const queue = new imported.PQueue8.default({ concurrency: 1 });
  let hasRun = false;
  const work = () => queue.add(() => Promise.reject(new Error("rolled back")));
  const first = followTransaction((begin) => Object(begin)(), [work], false);

  await queue.add(() => afterCommit(() => (hasRun = true)));
  await assert.rejects(first, /rolled back/);
  assert.ok(hasRun);
});

test("a worker keeps its context after its callback has started the next job", async (t) => {
  const inTransaction = transactions(t);

  for (const create of [imported.fastq, imported.async2Queue, imported.async3Queue, imported.async3File]) {
    const seen: unknown[] = [];
    const queue = create((_task: unknown, done: () => void) => {
      setImmediate(() => {
        done();
        seen.push(currentId());
      });
    }, 1);
    const push = () => new Promise((resolve) => queue.push("task", resolve));

    const id = await inTransaction(() => Promise.all([push(), outside(push)]).then(currentId));
    assert.deepEqual(seen, [id, undefined]);
  }
});

test("emptying or widening a queue leaves the context as it is", async (t) => {
  await transactions(t)(async () => {
    const id = currentId();
    const queue = imported.async3.queue(async () => {}, 1);
    await outside(() => void queue.push("task", () => {}));
    queue.kill();
    assert.equal(currentId(), id);

    const seen: unknown[] = [];
    const fast = imported.fastq(() => seen.push(currentId()), 1);
    await outside(() => [fast.push("first"), fast.push("second")]);
    fast.concurrency = 2;
    assert.deepEqual([...seen, currentId()], [undefined, undefined, id]);
  });
});

test("the patches leave the built-in objects as they were", async (t) => {
  const { defineProperties } = Object;
  imported.async3.priorityQueue(() => {}, 1);
  assert.equal(Object.defineProperties, defineProperties);

  const { call } = Function.prototype;
  const queue = imported.fastq(() => assert.equal(Function.prototype.call, call), 1);

  queue.pause();
  await transactions(t)(async () => [queue.push("resumed"), queue.push("aborted")]);
  queue.resume();
  queue.abort();
  queue.push("next");
  assert.equal(Function.prototype.call, call);
  assert.ok(!("worked" in {}));
});

test("Fastify, which starts its plugins through fastq, can be started by inject() in a transaction", async (t) => {
  const app = fastify().register(async (scope) => scope.get("/", async () => currentId()));
  t.after(() => app.close());
  await transactions(t)(async () => assert.equal((await app.inject("/")).body, currentId()));
});

for (const major of [1, 2]) {
  /** Returns a loader whose values name the transaction that loaded them, and a log of its batches. */
  const createLoader = (options?: object) => {
    const batches: unknown[][] = [];
    const loader = new imported[`DataLoader${major}`](async function (this: unknown, keys: string[]) {
      assert.equal(this, major === 2 ? loader : this);
      batches.push(keys);
      return keys.map(() => `${currentId() ? "transaction" : "ordinary"} ${batches.length}`);
    }, options);
    return { loader, batches };
  };

  test(`DataLoader ${major} batches and caches within a transaction, and across ordinary requests`, async (t) => {
    const { loader, batches } = createLoader();
    const ordinary = (key: string) => outside(() => loader.load(key));

    await transactions(t)(async () => {
      await Promise.all([ordinary("a"), loader.load("a"), ordinary("b"), loader.loadMany(["a", "c"])]);
      await Promise.all([ordinary("a"), loader.load("c")]);
    });
    assert.deepEqual(batches, [
      ["a", "b"],
      ["a", "c"],
    ]);
  });

  test(`DataLoader ${major} keeps nothing that a transaction has loaded or primed`, async (t) => {
    const inTransaction = transactions(t);
    const cacheMap = new Map();
    const { loader } = createLoader({ cacheMap });

    const rolledBack = inTransaction(async () => {
      await loader.load("a");
      assert.equal(await loader.prime("b", "uncommitted").load("b"), "uncommitted");
      throw new Error("rolled back");
    });
    await assert.rejects(rolledBack, /rolled back/);

    assert.equal(cacheMap.size, 0);
    assert.deepEqual(await inTransaction(() => loader.loadMany(["a", "b"])), ["transaction 2", "transaction 2"]);
    assert.deepEqual(await loader.loadMany(["a", "b"]), ["ordinary 3", "ordinary 3"]);
  });

  test(`DataLoader ${major} shows a transaction what was primed outside, until it is cleared`, async (t) => {
    const { loader } = createLoader();
    loader.prime("a", "primed").prime("b", "primed");

    await transactions(t)(async () => {
      loader.clear("a");
      await outside(() => loader.prime("a", "old"));
      assert.deepEqual(await loader.loadMany(["a", "b"]), ["transaction 1", "primed"]);

      loader.clearAll();
      await outside(() => loader.prime("b", "old"));
      assert.deepEqual(await loader.loadMany(["a", "b"]), ["transaction 2", "transaction 2"]);
    });
  });

  test(`DataLoader ${major} clears a key inside and outside a transaction alike`, async (t) => {
    const { loader } = createLoader();
    await loader.load("a");

    await transactions(t)(async () => {
      assert.equal(await loader.clear("a").load("a"), "transaction 2");
      assert.equal(await outside(() => loader.load("a")), "ordinary 3");

      await outside(() => loader.clear("a"));
      assert.equal(await loader.load("a"), "transaction 4");
    });
  });
}

test("DataLoader runs each batch in its own context if a custom scheduler dispatches them together", async (t) => {
  const scheduled: (() => void)[] = [];
  const batchScheduleFn = (dispatch: () => void) => scheduled.push(dispatch);
  const loader = new imported.DataLoader2(async () => [currentId()], { batchScheduleFn, cache: false });
  const dispatch = () => scheduled.splice(0).map((each) => each());

  await transactions(t)(async () => {
    for (const dispatchBoth of [dispatch, () => outside(dispatch)]) {
      const loads = Promise.all([loader.load("a"), outside(() => loader.load("a"))]);
      dispatchBoth();
      assert.deepEqual(await loads, [currentId(), undefined]);
    }
  });
});

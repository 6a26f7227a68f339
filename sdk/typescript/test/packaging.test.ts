import assert from "node:assert/strict";
import { cpSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import * as concordat from "concordat";
import { middleware } from "concordat/express";
import { build } from "esbuild";
import { VERSION } from "../dist/support/globals.js";
import { database, listenAsService, RECEIPT, serve } from "./support.js";

const { exports: ENTRY_POINTS, typesVersions } = require("../package.json");

/** Copies the library to a directory without any driver. */
function install(t: TestContext): string {
  const directory = mkdtempSync(join(tmpdir(), "concordat-"));
  t.after(() => rmSync(directory, { recursive: true }));
  cpSync(join(__dirname, "../dist"), join(directory, "dist"), { recursive: true });
  return directory;
}

test("a second copy of the library takes part in the transactions of the first", async (t) => {
  const copy: typeof concordat = require(join(install(t), ENTRY_POINTS["."]));
  assert.notEqual(copy.fetch, concordat.fetch);
  assert.throws(copy.setRollbackOnly, concordat.ConcordatError);

  const { pool } = database();
  const service = await listenAsService(t, (_req, res) => pool.query("UPDATE t", () => res.end()));
  const call = await serve(t, (_req, res) => copy.fetch(service).then(() => res.end()));
  assert.deepEqual(await call(), [200, `1 ${RECEIPT}`, ""]);
});

test("a copy with another version is refused at the start", (t) => {
  assert.equal(VERSION, require("../package.json").version);

  const file = join(install(t), "dist/support/globals.js");
  writeFileSync(file, readFileSync(file, "utf8").replace(VERSION, "99.0.0"));
  assert.throws(() => require(file), /install the same version/);
});

test("every entry point refuses Bun and Deno", (t) => {
  for (const runtime of ["bun", "deno"]) {
    const directory = install(t);
    symlinkSync(join(__dirname, "../node_modules"), join(directory, "node_modules"));

    Reflect.set(process.versions, runtime, "1.0.0");
    try {
      for (const file of Object.values<string>(ENTRY_POINTS)) {
        assert.throws(() => require(join(directory, file)), /run the application with Node/, `${file} on ${runtime}`);
      }
    } finally {
      Reflect.deleteProperty(process.versions, runtime);
    }
  }
});

test("a bundler needs no driver that the application does not import", async (t) => {
  const directory = install(t);
  const entryPoints = [".", "./adapter", "./express", "./fastify", "./knex", "./koa", "./typeorm"].map((name) =>
    join(directory, ENTRY_POINTS[name]),
  );
  const { errors, warnings } = await build({
    absWorkingDir: directory,
    entryPoints,
    outdir: "out",
    bundle: true,
    platform: "node",
    write: false,
  });
  assert.deepEqual([...errors, ...warnings], []);
});

test("npm accepts any version of an optional dependency, or none", () => {
  const { dependencies, peerDependencies, peerDependenciesMeta } = require("../package.json");
  assert.equal(dependencies, undefined);
  for (const [name, range] of Object.entries(peerDependencies)) {
    assert.deepEqual([name, range, peerDependenciesMeta[name]], [name, "*", { optional: true }]);
  }
});

test("an unsupported version matters only to its adapter, whose error names the supported range", async (t) => {
  const directory = install(t);
  const load = (entry: string) => require(join(directory, ENTRY_POINTS[`./${entry}`]));
  const unsupported = [
    ["axios", "1.7.9", ">=1.9 <2", () => load("axios").wrap({})],
    ["fastify", "4.29.0", ">=5 <6", () => load("fastify").plugin({ version: "4.29.0" }, {})],
    ["knex", "2.5.1", ">=3 <4", () => load("knex").wrap({})],
    ["mysql2", "3.9.8", ">=3.12 <4", () => load("mysql2").wrap({})],
    ["pg", "9.0.0", ">=8.11 <9", () => load("pg").wrap({})],
    ["@prisma/client", "6.19.0", ">=7 <8", () => load("prisma").wrap({ _clientVersion: "6.19.0" })],
    ["typeorm", "0.3.9", ">=0.3.20 <2", () => load("typeorm").wrap({})],
  ] as const;
  for (const [name, version] of unsupported) {
    const path = join(directory, "node_modules", name);
    mkdirSync(path, { recursive: true });
    writeFileSync(join(path, "package.json"), JSON.stringify({ version }));
    writeFileSync(join(path, "index.js"), "");
  }

  require(join(directory, ENTRY_POINTS["."]));
  load("express").middleware();
  for (const [name, version, range, use] of unsupported) {
    await assert.rejects(async () => use(), new RegExp(`version ${version} of ${name}; it supports ${range},`));
  }
});

test("ESM and CommonJS share one copy, and so one context", async () => {
  assert.equal((await import("concordat")).afterCommit, concordat.afterCommit);
  assert.equal((await import("concordat/express")).middleware, middleware);
});

test("a project with moduleResolution node10, which ignores exports, finds the types", () => {
  for (const [path, file] of Object.entries<string>(ENTRY_POINTS)) {
    if (path !== ".") assert.deepEqual(typesVersions["*"][path.slice(2)], [file.replace(/js$/, "d.ts")]);
  }
});

test("the parts of the library cannot be imported", () => {
  for (const path of ["concordat/request/request", "concordat/dist/request/request.js"]) {
    assert.throws(() => require(path), { code: "ERR_PACKAGE_PATH_NOT_EXPORTED" });
  }
});

import assert from "node:assert/strict";
import { cpSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import * as concordat from "concordat";
import { middleware } from "concordat/express";
import { build } from "esbuild";
import { VERSION } from "../dist/globals.js";
import { database, listenAsService, RECEIPT, serve } from "./support.js";

/** Copies the library to a directory without any driver. */
function install(t: TestContext): string {
  const directory = mkdtempSync(join(tmpdir(), "concordat-"));
  t.after(() => rmSync(directory, { recursive: true }));
  cpSync(join(__dirname, "../dist"), directory, { recursive: true });
  return directory;
}

test("a second copy of the library takes part in the transactions of the first", async (t) => {
  const copy: typeof concordat = require(install(t));
  assert.notEqual(copy.fetch, concordat.fetch);
  assert.throws(copy.setRollbackOnly, concordat.ConcordatError);

  const { pool } = database();
  const service = await listenAsService(t, (_req, res) => pool.query("UPDATE t", () => res.end()));
  const call = await serve(t, (_req, res) => copy.fetch(service).then(() => res.end()));
  assert.deepEqual(await call(), [200, `1 ${RECEIPT}`, ""]);
});

test("a copy with another version is refused at the start", (t) => {
  assert.equal(VERSION, require("../package.json").version);

  const file = join(install(t), "globals.js");
  writeFileSync(file, readFileSync(file, "utf8").replace(VERSION, "99.0.0"));
  assert.throws(() => require(file), /install the same version/);
});

test("a bundler needs no driver that the application does not import", async (t) => {
  const directory = install(t);
  const entryPoints = ["index", "adapter", "express", "fastify", "knex", "koa", "typeorm"].map((name) =>
    join(directory, `${name}.js`),
  );
  const { errors, warnings } = await build({
    entryPoints,
    outdir: "out",
    bundle: true,
    platform: "node",
    write: false,
  });
  assert.deepEqual([...errors, ...warnings], []);
});

test("ESM and CommonJS share one copy, and so one context", async () => {
  assert.equal((await import("concordat")).afterCommit, concordat.afterCommit);
  assert.equal((await import("concordat/express")).middleware, middleware);
});

test("a project with moduleResolution node10, which ignores exports, finds the types", () => {
  const { exports, typesVersions } = require("../package.json");
  for (const path of Object.keys(exports)) {
    require.resolve(`../${typesVersions["*"]["*"][0].replace("*", path === "." ? "index" : path)}`);
  }
});

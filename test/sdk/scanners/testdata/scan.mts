// Runs the TypeScript library's scanner.

import { createInterface } from "node:readline";
import { Statement } from "../../../../sdk/typescript/dist/localtx/sqltext/sqltext.js";

for await (const line of createInterface({ input: process.stdin })) {
  const [database, mode, encoded = ""] = line.split("\t");
  const sql = Buffer.from(encoded, "base64").toString();

  const start = process.hrtime.bigint();
  const statement = new Statement(
    sql,
    database === "mysql" ? "mysql" : "postgres",
    [],
    mode === "?" ? undefined : mode,
  );
  const words = [
    process.hrtime.bigint() - start,
    ...statement.traits,
    ...statement.localSettings.map((name) => `local=${name}`),
    ...statement.sessionSettings.map((name) => `session=${name}`),
    ...statement.accesses.map((access) => `access=${access}`),
    statement.isPlainRead ? "plain-read" : "",
    statement.needsMode ? "needs-mode" : "",
  ];
  console.log(words.join(" "));
}

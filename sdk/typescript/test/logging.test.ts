import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";
import { Client, currentId } from "concordat";
import { enableTestMode } from "concordat/testing";

test("the guide's logger adds the transaction's id", async (t) => {
  t.after(enableTestMode().disable);
  const guide = readFileSync("../../docs/guides/typescript.md", "utf8");
  const code = /## Logging.*?```ts\n(.*?)```/s.exec(guide)?.[1]?.replace(/^import .*/gm, "");

  const ids: unknown[] = [];
  const pino = createRequire(require.resolve("fastify"))("pino");
  const capturing = (options: object) =>
    pino(options, { write: (line: string) => ids.push(JSON.parse(line).transaction) });
  const logger = new Function("pino", "currentId", `${code}; return logger`)(capturing, currentId);

  await new Client().transaction(() => logger.info("booking"), { id: "order-7" });
  logger.info("done");
  assert.deepEqual(ids, ["order-7", undefined]);
});

import assert from "node:assert/strict";
import { test } from "node:test";
import { Service } from "concordat/adapter";
import { RejectionLog } from "../dist/request/rejections.js";

test("the log of requests without a transaction is bounded", (t) => {
  const lines: string[] = [];
  let minute = 1;
  t.mock.method(process, "emitWarning", (line: string) => lines.push(line));
  t.mock.method(performance, "now", () => 60_000 * minute);

  const log = new RejectionLog();
  for (; minute <= 2; minute++) {
    for (let i = 0; i < 100; i++) log.add("POST", `/orders/${i >> 1}\n${"x".repeat(10_000)}`);

    assert.equal(lines.length, 10 * minute);
    assert.equal(lines.filter((line) => line.includes("POST /orders/0")).length, minute);
    assert.ok(lines.every((line) => !line.includes("\n") && line.length < 1000));
  }
});

test("refusals are logged within bounds", async (t) => {
  const lines: string[] = [];
  t.mock.method(process, "emitWarning", (line: string) => lines.push(line));

  const service = new Service({ incoming: "accept", signingKeys: ["k".repeat(32)] });
  for (const id of ["a", "a", "<b>", ..."cdefghijkl"]) {
    await service.receive({ method: "GET", path: "/", header: () => `${id}:12345678` });
  }

  const count = (text: string) => lines.filter((line) => line.includes(text)).length;
  assert.deepEqual(["[invalid-header]", "transaction a is refused", "<b>"].map(count), [10, 1, 0]);
});

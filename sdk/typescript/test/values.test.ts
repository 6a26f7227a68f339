import assert from "node:assert/strict";
import { test } from "node:test";
import { Values } from "../dist/adapters/drivers/values.js";

test("a parameter that contains itself is left to the driver", () => {
  const order: Record<string, unknown> = { id: 1 };
  order.lines = [{ order }];

  assert.deepEqual(new Values([order]).copy, [order]);
});

test("a parameter that occurs twice is copied both times", () => {
  const tags = ["new"];
  const values = new Values([tags, tags]);
  tags.push("late");

  assert.deepEqual(values.copy, [["new"], ["new"]]);
});

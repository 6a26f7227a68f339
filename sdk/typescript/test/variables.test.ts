import assert from "node:assert/strict";
import { test } from "node:test";
import { checkOptions, fromEnvironment } from "../dist/cluster/options.js";
import { loadSigningKeys } from "../dist/wire/signing.js";

const { cases } = require("../../testdata/variables.json");

function read(): object {
  const { nodes, token, credentials, ca } = checkOptions(fromEnvironment());
  return { nodes, token, credentials, ca, keys: loadSigningKeys().map((key) => key.export().toString()) };
}

for (const { name, variables, error, ...expected } of cases) {
  test(`variables are read as in all libraries: ${name}`, () => {
    for (const variable of Object.keys(cases[0].variables)) process.env[variable] = variables[variable] ?? "";

    if (error) assert.throws(read, ({ message }: Error) => message.includes(error) && !message.includes("hunter2"));
    else assert.deepEqual(read(), { token: "", credentials: "", ca: "", keys: [], ...expected });
  });
}

test("a signing key in the options may have a line break", () => {
  const key = "k".repeat(32);
  assert.equal(
    loadSigningKeys([`${key}\n`])[0]
      ?.export()
      .toString(),
    key,
  );
});

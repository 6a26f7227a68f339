import assert from "node:assert/strict";
import { test } from "node:test";
import { loadSigningKeys, signResponse, verifyRequest, verifyResponse } from "../dist/wire/signing.js";

const { keys: texts, requests, responses } = require("../../testdata/headers.json");
const keys = loadSigningKeys(texts);

test("requests are verified as in all libraries", () => {
  for (const { name, now, method, header, valid } of requests) {
    assert.equal("call" in verifyRequest(keys, method, header, now), valid, name);
    assert.ok("refusal" in verifyRequest([], method, header, now), name);
  }
});

test("the wait policy and the beginning are read as in all libraries", () => {
  for (const { name, now, method, header, waits, began } of requests.filter((vector: object) => "waits" in vector)) {
    const verified = verifyRequest(keys, method, header, now);
    assert.ok("parameters" in verified, name);
    assert.deepEqual([verified.parameters.waits, verified.parameters.began], [waits, began], name);
  }
});

test("responses are signed and verified as in all libraries", () => {
  for (const { name, request, header, valid } of responses) {
    const verified = verifyRequest(keys, "POST", request, requests[0].now);
    assert.ok("call" in verified, name);

    const [value] = header.split(";sig=");
    assert.equal(verifyResponse(verified.call, header), valid ? value : undefined, name);
    assert.equal(signResponse(verified.call, value) === header, valid, name);
  }
});

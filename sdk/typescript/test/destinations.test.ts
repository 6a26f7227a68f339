// Tests of which hosts receive the signed header. The clients' transports are mocks, so no call reaches a network.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import axios from "axios";
import * as concordat from "concordat";
import { Destinations } from "concordat/adapter";
import { wrap } from "concordat/axios";
import { coordinator } from "./support.js";

const vectors = require("../../testdata/destinations.json");
const API = "https://api.example.com/?secret";

function allowed(destinations: Destinations, urls: string[], baseUrl?: URL): string[] {
  return urls.filter((url) => URL.canParse(url) && destinations.allow(new URL(url), baseUrl));
}

test("private hosts are the same as in all libraries", () => {
  // The URL parser rejects zones, and replaces an ambiguous address by the one that the client then calls.
  assert.deepEqual(
    allowed(new Destinations(), [vectors.private, vectors.other, vectors.named].flat()),
    vectors.private,
  );
});

test("named hosts are the same as in all libraries", () => {
  const { named, unnamed, base } = vectors;
  const destinations = new Destinations(vectors.destinations);
  assert.deepEqual(allowed(destinations, [named, vectors.private, unnamed].flat()), [named, vectors.private].flat());
  assert.deepEqual(
    allowed(destinations, [named, base.allowed, base.refused, unnamed].flat(), new URL(base.url)),
    [named, base.allowed].flat(),
  );
});

test("a malformed destination is rejected without being printed", () => {
  for (const entry of [...vectors.malformed, undefined]) {
    assert.throws(() => concordat.createFetch({ destinations: ["payments", entry] }), /^(?!.*secret).*entry 2$/);
  }
  assert.throws(() => wrap(axios.create(), { destinations: "payments" as never }), /array/);
});

type Get = (url: string) => Promise<unknown>;

/** Each returns a client whose transport answers 404, and records whether the request was signed. */
const CLIENTS: Record<string, (t: TestContext, signed: boolean[], destinations?: string[]) => Get> = {
  fetch(t, signed, destinations) {
    const { fetch } = globalThis;
    t.mock.method(globalThis, "fetch", async (url: string | URL, init?: RequestInit) => {
      if (new URL(url).hostname === "127.0.0.1") return fetch(url, init);
      signed.push(new Headers(init?.headers).has("concordat-transaction"));
      return new Response(null, { status: 404 });
    });
    return destinations ? concordat.createFetch({ destinations }) : concordat.fetch;
  },
  axios: (_t, signed, destinations) => wrap(mockAxios(signed), { destinations }).get,
  "axios with a base URL": (_t, signed, destinations) => wrap(mockAxios(signed, "http://shop"), { destinations }).get,
  "a copy of axios that was wrapped twice": (_t, signed, destinations) =>
    wrap(wrap(mockAxios(signed), { destinations })).create().get,
};

function mockAxios(signed: boolean[], baseURL?: string) {
  return axios.create({
    baseURL,
    async adapter(config) {
      signed.push(config.headers.has("concordat-transaction"));
      return { status: 404, statusText: "", headers: {}, data: "", config };
    },
  });
}

for (const [name, create] of Object.entries(CLIENTS)) {
  test(`${name} fails the run instead of calling a host that is not named`, async (t) => {
    const { client } = await coordinator(t);
    const signed: boolean[] = [];
    const get = create(t, signed);

    await get(API);
    const run = client.transaction(async () => {
      await concordat.outside(() => get(API));
      await get(API).catch(() => {});
    });
    await assert.rejects(run, {
      kind: "rollback-only",
      errorName: name.includes("base") ? "outside-base-url" : "destination-not-listed",
      message: /^(?!.*secret).*destinations: \["api\.example\.com"\]/,
    });
    assert.deepEqual(signed, [false, false]);
  });

  test(`${name} signs a call to a named host`, async (t) => {
    const { client } = await coordinator(t);
    const signed: boolean[] = [];
    const get = create(t, signed, ["api.example.com"]);

    await client.transaction(() => get(API));
    assert.deepEqual(signed, [true]);
  });
}

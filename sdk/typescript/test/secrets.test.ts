// Tests that printing the library's objects, its errors or a request reveals no secret.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import type { RequestListener } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import { inspect } from "node:util";
import { Client } from "concordat";
import { Service } from "concordat/adapter";
import { middleware } from "concordat/express";
import { plugin } from "concordat/fastify";
import { serve } from "concordat/http";
import express from "express";
import fastify from "fastify";
import { ALL_ROUTES, coordinator, listen, signed } from "./support.js";

const KEY = String(process.env.CONCORDAT_SIGNING_KEYS);
const TOKEN = "the-token";
const OPTIONS = { ...ALL_ROUTES, signingKeys: [KEY] };

const printed = (...values: unknown[]) =>
  inspect(values, { depth: null, showHidden: true, maxArrayLength: null, maxStringLength: null });

const servers: Record<string, () => Promise<RequestListener>> = {
  async "node:http"() {
    const service = new Service(OPTIONS);
    return (req, res) => serve(service, req, res, () => res.end(printed(service, req, res)));
  },
  async Express() {
    return express().use(middleware(OPTIONS), (req, res) => res.send(printed(req, res)));
  },
  async Fastify() {
    const app = fastify().register(plugin, OPTIONS);
    await app.get("/", async (request, reply) => printed(request, reply)).ready();
    return app.routing;
  },
};

for (const [name, start] of Object.entries(servers)) {
  test(`a request does not show the signing key: ${name}`, async (t) => {
    const response = await fetch(await listen(t, await start()), { headers: signed() });
    const text = await response.text();

    assert.ok(response.headers.has("concordat-receipts") && text.includes("IncomingMessage"));
    assert.ok(!text.includes(KEY));
  });
}

test("a run does not show the signing key", async (t) => {
  const { client } = await coordinator(t);
  const result = await client.transaction(async () => {});

  assert.ok(!printed(client, result).includes(KEY));
});

/** Returns the path of a file with a new certificate and its private key. */
function newCredentials(t: TestContext): string {
  const directory = mkdtempSync(join(tmpdir(), "concordat-"));
  t.after(() => rmSync(directory, { recursive: true }));
  const command = "req -x509 -newkey ed25519 -nodes -subj /CN=client -keyout client.pem -out client.pem";
  execFileSync("openssl", command.split(" "), { cwd: directory, stdio: "ignore" });
  return join(directory, "client.pem");
}

test("a client and its errors show no token or private key", async (t) => {
  const credentials = newCredentials(t);
  const content = readFileSync(credentials, "utf8");
  const privateKey = /BEGIN PRIVATE KEY-+\n(.+)/.exec(content)?.[1] ?? assert.fail("there is no key");
  const nodes = [(await listen(t, () => {})).replace("http:", "https:")];

  for (const options of [
    { nodes, credentials },
    { nodes, credentials: content },
    { nodes, token: TOKEN },
    { nodes, token: `${TOKEN}\n${TOKEN}` },
    { nodes: ["http://127.0.0.1:1"], token: TOKEN },
    { nodes, signingKeys: [`${KEY}\n`] },
  ]) {
    let client: Client | undefined;
    const lookUp = async () => {
      client = new Client(options);
      await client.get("id", { deadline: 100 });
    };
    const error = await lookUp().catch((error) => error);
    assert.ok(error instanceof Error);

    const text = printed(client, error);
    for (const secret of [KEY, TOKEN, privateKey]) assert.ok(!text.includes(secret), text);
  }
});

// Tests that a failed request to a node reports truthfully whether it was sent. A caller rolls back without asking the
// cluster if its Submit was not sent.

import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, createServer } from "node:net";
import { test } from "node:test";
import { statusAt } from "../dist/cluster/nodes.js";
import { Transport, TryError } from "../dist/cluster/try.js";
import { listen } from "./support.js";

const HOUR = 3_600_000;

test("a request that is abandoned before it has a connection never reaches the node", async (t) => {
  const received: unknown[] = [];
  const node = await listen(t, (req, res) => {
    received.push(req.url);
    res.end("{}");
  });
  const transport = new Transport({ nodes: [node] });

  const first = transport.send(`${node}/first`, HOUR);
  first.abandon(new Error("there is a new leader"));
  const error = await first.answer;
  await transport.send(`${node}/second`, HOUR).answer;

  assert.ok(error instanceof TryError && !error.sent);
  assert.deepEqual(received, ["/second"]);
});

test("a request that is cancelled while it waits for the response closes its connection", async (t) => {
  const controller = new AbortController();
  let closed: Promise<unknown> | undefined;
  const node = await listen(t, (_req, res) => {
    closed = once(res, "close");
    controller.abort();
  });

  const error = await new Transport({ nodes: [node] }).send(node, HOUR, controller.signal).answer;

  assert.ok(error instanceof TryError && error.sent);
  await closed;
});

test("a response that is cut off counts as no response", async (t) => {
  const node = await listen(t, (_req, res) => {
    res.writeHead(200, { "content-length": 100 }).write('{"outcome": "ABORT"}', () => res.socket?.end());
  });

  const error = await new Transport({ nodes: [node] }).send(node, HOUR).answer;

  assert.ok(error instanceof TryError && error.sent);
  assert.equal(error.action, "RESEND");
});

test("a server that speaks before the request is sent may be a gRPC port", async (t) => {
  const emptySettingsFrame = Buffer.from("000000040000000000", "hex");
  const server = createServer((socket) => socket.on("error", () => {}).end(emptySettingsFrame)).listen(0, "127.0.0.1");
  t.after(() => server.close());
  await once(server, "listening");
  const node = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;

  const error = await statusAt(new Transport({ nodes: [node] }), node);

  assert.ok(error instanceof TryError);
  assert.match(error.message, /may be a node's gRPC port/);
});

import assert from "node:assert/strict";
import { subscribe } from "node:diagnostics_channel";
import { test } from "node:test";
import { startNodeSdk } from "@opentelemetry/sdk-node";
import { InMemorySpanExporter, SimpleSpanProcessor } from "@opentelemetry/sdk-trace";
import * as concordat from "concordat";
import { coordinator, listenAsService } from "./support.js";

const exporter = new InMemorySpanExporter();
startNodeSdk({
  spanProcessors: [new SimpleSpanProcessor({ exporter })],
  metricReaders: [],
  logRecordProcessors: [],
  resourceDetectors: [], // their results would delay the export
});

test("a call carries one traceparent, also when fetch is instrumented", async (t) => {
  const { client } = await coordinator(t);
  const url = await listenAsService(t, (req, res) => res.end(req.headers.traceparent));
  const checkout = async () => (await concordat.fetch(url)).text();

  await client.transaction(checkout);
  const [request, transaction] = exporter.getFinishedSpans();
  assert.deepEqual([request?.name, transaction?.attributes["concordat.name"]], ["concordat.request", "checkout"]);
  assert.equal(request?.parentSpanContext?.spanId, transaction?.spanContext().spanId);

  subscribe("undici:request:create", (message) => Object(message).request.addHeader("traceparent", "the tracer's"));
  assert.equal((await client.transaction(checkout)).value, "the tracer's");
});

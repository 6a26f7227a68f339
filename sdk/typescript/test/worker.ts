// A node:cluster worker that runs two services with the same name, and sends their ports to the primary.

import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { middleware } from "concordat/express";
import express from "express";
import { database } from "./support.js";

async function start(): Promise<number> {
  const { pool } = database();
  const server = express()
    .use(express.text(), middleware({ incoming: "accept", serviceName: "orders", maxHolds: 1 }))
    .post("/", (req, res) => pool.query("UPDATE t", () => res.send(`${process.pid} ${req.ip} ${req.body}`)))
    .listen(0, "127.0.0.1");

  server.keepAliveTimeout = 0;
  await once(server, "listening");
  return (server.address() as AddressInfo).port;
}

void start().then(async (first) => process.send?.([first, await start()]));

// A service that adds 1 to the row ROW, and posts to the URL CALLBACK after the commit.

import { afterCommit } from "concordat";
import { middleware } from "concordat/express";
import { wrap } from "concordat/pg";
import express from "express";
import pg from "pg";

const { host, port, user, password, database } = JSON.parse(process.env.POOLS).b;
const pool = wrap(new pg.Pool({ host, port, user, password, database }));

const app = express();
app.use(middleware({ serviceName: "payments", incoming: "require" }));
app.post("/charges", async (_req, res) => {
  await pool.query("UPDATE accounts SET balance = balance + 1 WHERE id = $1", [process.env.ROW]);
  await afterCommit(() => fetch(process.env.CALLBACK, { method: "POST" }));
  res.set("connection", "close").json({ results: [] });
});
const server = app.listen(process.env.PORT, "127.0.0.1");

FROM_THE_GUIDE;

// This runs after the guide's handler has begun.
for (const signal of ["SIGTERM", "SIGINT"]) {
  if (process.listenerCount(signal) > 0) process.once(signal, () => console.log("shutting down"));
}
console.log("started");

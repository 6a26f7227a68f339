// The job queue of the test application. The part between the two lines is the code of docs/guides/job-queues.md.

import { wrap } from "concordat/pg";
import pg from "pg";
import { PgBoss } from "pg-boss";
import { configs } from "./script.js";

const { host, port, user, password, database, participant } = configs.a;
const config = { host, port, user, password, database };
const pool = wrap(new pg.Pool(config), { participant });
const sendConfirmation = (order: number) => fetch(`${process.env.MAIL_URL}/${order}`, { method: "POST" });

// ----------
const boss = await new PgBoss(config).on("error", console.error).start(); // has a pool of its own, for its workers
await boss.createQueue("confirmation");

export async function placeOrder(order: number): Promise<void> {
  const client = await pool.connect(); // the wrapped pool
  try {
    await client.query("BEGIN");
    await client.query("INSERT INTO orders (id) VALUES ($1)", [order]);
    await boss.send("confirmation", { order }, { db: { executeSql: (sql, values) => client.query(sql, values) } });
    await client.query("COMMIT");
  } catch (error) {
    await client.query("ROLLBACK");
    throw error;
  } finally {
    client.release();
  }
}

export async function startWorker(): Promise<void> {
  await boss.work<{ order: number }>("confirmation", ([job]) => sendConfirmation(job.data.order));
}
// ----------

// The service trips books flights, with Express, pg and PostgreSQL. It calls seats and tickets.
import { Client, fetch } from "concordat";
import { wrap } from "concordat/pg";
import express from "express";
import pg from "pg";

const { DATABASE_URL, PORT, SEATS_URL, TICKETS_URL } = process.env;
const app = express();
const concordat = new Client();
const pool = wrap(new pg.Pool({ connectionString: DATABASE_URL }));
pool.on("error", console.error);
await pool.query("CREATE TABLE IF NOT EXISTS trip (booking text PRIMARY KEY, passenger text NOT NULL, seat text NOT NULL)");

async function post(url, body) {
  const response = await fetch(url, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(body),
  });
  if (!response.ok) {
    throw Object.assign(new Error(`${url}: ${await response.text()}`), { refused: response.status === 422 });
  }
  return response.json();
}

async function book({ booking, flight, passenger }) {
  const seat = await post(`${SEATS_URL}/reserve`, { booking, flight, passenger });
  await pool.query("INSERT INTO trip VALUES ($1, $2, $3)", [booking, passenger, seat.Name]);
  await post(`${TICKETS_URL}/tickets`, { booking, passenger, price: seat.Price });
  await post(`${SEATS_URL}/confirm`, { booking });
}

app.post("/trips", express.json(), async (req, res) => {
  try {
    await concordat.transaction(() => book(req.body), { id: req.body.booking, hold: true, maxRetries: 10 });
    res.sendStatus(201);
  } catch (error) {
    if (error.kind === "already-committed") return res.sendStatus(201);
    if (error.kind === "unknown-outcome") return res.sendStatus(504); // it is safe to repeat the request
    if (error.kind === "overloaded") return res.sendStatus(503); // nothing has run
    res.status(error.refused ? 422 : 500).json({ error: error.message });
  }
});

app.listen(PORT, "127.0.0.1");

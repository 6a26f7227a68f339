// The application that the recipe for TypeScript tests.

import { middleware } from "concordat/express";
import { wrap } from "concordat/pg";
import express from "express";
import pg from "pg";

const pool = wrap(new pg.Pool({ connectionString: process.env.DATABASE_URL }));

export async function createApp() {
  await pool.query("DELETE FROM bookings");
  return express()
    .use(middleware({ routes: { "POST /bookings": { incoming: "require" } } }))
    .post("/bookings", async (_req, res) => {
      await pool.query("INSERT INTO bookings DEFAULT VALUES");
      res.end();
    });
}

export const countBookings = async () => (await pool.query("SELECT FROM bookings")).rowCount;

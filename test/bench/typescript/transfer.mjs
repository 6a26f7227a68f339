// Transfers between two databases, with the driver pg. As a service, it uses Express.
//
// Usage: transfer.mjs LIBRARY_DIRECTORY FROM_URL TO_URL

import { accountOf, DEPOSIT, ledgers, require, serve, WITHDRAW } from "./application.mjs";

const { Client } = require("concordat");
const { wrap } = require("concordat/pg");

const concordat = new Client();
const [from, to] = ledgers.map((pool) => wrap(pool));

function transfer(account) {
  return concordat.transaction(async function transfer() {
    await from.query(WITHDRAW, [account]);
    await to.query(DEPOSIT, [account]);
  });
}

function createService() {
  const app = require("express")();
  app.use(require("concordat/express").middleware({ routes: { "POST /deposit": { incoming: "accept" } } }));
  app.post("/deposit", async (req, res) => {
    await to.query(DEPOSIT, [accountOf(req)]);
    res.end();
  });
  return app;
}

await serve(transfer, createService);

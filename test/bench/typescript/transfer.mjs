// Transfers between databases, with the driver pg. As a service, it uses Express.
//
// Usage: transfer.mjs LIBRARY_DIRECTORY DATABASE_URL...

import { accountOf, DEPOSIT, ledgers, require, serve, WITHDRAW } from "./application.mjs";

const { Client } = require("concordat");
const { wrap } = require("concordat/pg");

const concordat = new Client();
const pools = ledgers.map((pool) => wrap(pool));

function transfer(account, databases) {
  return concordat.transaction(async function transfer() {
    for (let i = 0; i < databases; i++) {
      await pools[i].query(i % 2 ? DEPOSIT : WITHDRAW, [account]);
    }
  });
}

function createService() {
  const app = require("express")();
  app.use(require("concordat/express").middleware({ routes: { "POST /deposit": { incoming: "accept" } } }));
  app.post("/deposit", async (req, res) => {
    await pools[1].query(DEPOSIT, [accountOf(req)]);
    res.end();
  });
  return app;
}

await serve(transfer, createService);

// The floor of transfer.mjs. It sends the messages that floor.go puts in its environment.
//
// Usage: floor.mjs LIBRARY_DIRECTORY FROM_URL TO_URL

import { createHmac, randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import https from "node:https";
import { accountOf, DEPOSIT, ledgers, require, serve, WITHDRAW } from "./application.mjs";

const env = { ...process.env };
const credentials = readFileSync(env.CONCORDAT_CREDENTIALS);
const agent = new https.Agent({ keepAlive: true, key: credentials, cert: credentials, ca: readFileSync(env.FLOOR_CA) });

const message = (variable, [id, run]) => env[variable].replaceAll("{id}", id).replaceAll("{run}", run);
const sign = (text) => createHmac("sha256", env.CONCORDAT_SIGNING_KEYS).update(text).digest("hex");

/** Begins a branch, and updates an account. */
async function begin(ledger, run, update, account) {
  const connection = await ledger.connect();
  await connection.query(message("FLOOR_BEGIN", run));
  await connection.query(update, [account]);
  return connection;
}

function submit(run) {
  return new Promise((resolve, reject) => {
    const options = { method: "POST", agent, headers: { "Content-Type": "application/json" } };
    const request = https.request(env.FLOOR_URL, options, (response) => {
      let text = "";
      response.on("data", (chunk) => (text += chunk));
      response.on("end", () => (JSON.parse(text).outcome === "COMMIT" ? resolve() : reject(new Error(text))));
    });
    request.on("error", reject).end(message("FLOOR_SUBMIT", run));
  });
}

async function transfer(account) {
  const random = randomUUID().replaceAll("-", "");
  const run = [random.slice(0, 18), random.slice(18)];
  const branches = [await begin(ledgers[0], run, WITHDRAW, account), await begin(ledgers[1], run, DEPOSIT, account)];
  await Promise.all(branches.map((connection, i) => connection.query(message(`FLOOR_PREPARE_${i}`, run))));

  await submit(run);
  // The agent may have been first.
  await Promise.allSettled(branches.map((connection, i) => connection.query(message(`FLOOR_COMMIT_${i}`, run))));
  for (const connection of branches) connection.release();
}

function createService() {
  const app = require("express")();
  app.post("/deposit", async (req, res) => {
    const [header, signature] = req.headers["concordat-transaction"].split(";sig=");
    if (signature !== sign(`concordat-request\nPOST\n${header}`)) throw new Error("the signature is wrong");
    const run = header.split(";")[0].split(":");

    const connection = await begin(ledgers[1], run, DEPOSIT, accountOf(req));
    await connection.query(message("FLOOR_PREPARE_1", run));
    connection.release();

    const receipts = message("FLOOR_RECEIPTS", run);
    res.setHeader("Concordat-Receipts", `${receipts};sig=${sign(`concordat-response\n${signature}\n${receipts}`)}`);
    res.end();
  });
  return app;
}

await serve(transfer, createService);

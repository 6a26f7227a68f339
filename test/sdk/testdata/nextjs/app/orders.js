import { wrap } from "concordat/mysql2";
import mysql from "mysql2";

const { host, port, user, password, database } = JSON.parse(process.env.POOLS).b;
const pool = wrap(mysql.createPool({ host, port, user, password, database })).promise();
const replica = mysql.createPool({ host, port, user, password, database });

// The write starts in a callback of an unwrapped pool, which keeps the transaction only if the driver is patched.
export function saveOrder() {
  const save = () => pool.query("UPDATE accounts SET balance = balance + 1 WHERE id = ?", [process.env.ROW]);
  return new Promise((resolve) => replica.query("SELECT 1", () => resolve(save())));
}

export async function countOrders() {
  const [[row]] = await replica.promise().query("SELECT balance FROM accounts WHERE id = ?", [process.env.ROW]);
  return row.balance;
}

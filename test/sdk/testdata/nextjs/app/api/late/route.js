import { afterCommit } from "concordat";
import { revalidateTag } from "next/cache";
import { after } from "next/server";
import { saveOrder } from "../../orders.js";

// Next.js applies the evictions of `after` only once, and this request has used that before its last callback runs.
export async function POST() {
  await saveOrder();
  after(() => {});
  await afterCommit(() => revalidateTag("other", { expire: 0 }));
  await afterCommit(() => revalidateTag("orders", { expire: 0 }));
  return Response.json({});
}

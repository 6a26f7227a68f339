import { unstable_cache } from "next/cache";
import { countOrders } from "../../orders.js";

const cachedCount = unstable_cache(countOrders, ["count"], { tags: ["orders"] });

export async function POST() {
  return Response.json(await cachedCount());
}

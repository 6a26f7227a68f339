import { formatReason } from "./response.js";
import { RECEIPTS_HEADER } from "./signing.js";

/** A response of the library, which the adapter sends instead of the handler's. */
export interface Reply {
  status: number;
  headers: Record<string, string>;
  body: string;
  /** With status 421: the `holder` of the requests that have begun the hold. An adapter may pass the request there. */
  holder?: string;
}

/** A response may show data that never commits, so no cache may store it. */
export function transactionHeaders(receipts: string): Reply["headers"] {
  return { [RECEIPTS_HEADER]: receipts, "cache-control": "no-store" };
}

export function reply(status: number, text: string, headers: Reply["headers"] = {}): Reply {
  const body = `${text}\n`;
  const plainText = {
    "content-type": "text/plain; charset=utf-8",
    "content-length": String(Buffer.byteLength(body)),
    "x-content-type-options": "nosniff",
  };
  return { status, body, headers: { ...plainText, ...headers } };
}

export function refusal(reason: string): Reply {
  const text = `the transaction is refused: ${reason}`;
  return reply(403, text, transactionHeaders(formatReason("refused", text)));
}

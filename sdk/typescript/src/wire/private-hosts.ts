// Recognizes hosts that cannot be public, from their text alone.

import { isIPv4 } from "node:net";

// The URL parser has already rewritten every form of an address, such as 0x7f.1, so that each has only one spelling.
const IPV4 = /^(0\.0\.0\.0$|127\.|10\.|172\.(1[6-9]|2\d|3[01])\.|192\.168\.|100\.(6[4-9]|[7-9]\d|1[01]\d|12[0-7])\.)/;
const IPV6 = /^\[(::1?\]|f[cd][\da-f]{2}:)/;
const MAPPED = /^\[::ffff:([\da-f]{1,4}):([\da-f]{1,4})\]$/;
const NAME = /^([\w-]+|([\w-]+\.)*(localhost|local|internal|svc|home\.arpa|test|invalid)\.?)$/;

export function isPrivate({ protocol, hostname }: URL): boolean {
  if (protocol.endsWith("+unix:")) return true;

  const groups = MAPPED.exec(hostname)?.slice(1);
  const numbers = groups?.map((group) => Number.parseInt(group, 16));
  const host = numbers?.flatMap((number) => [number >> 8, number & 255]).join(".") ?? hostname;
  return isIPv4(host) ? IPV4.test(host) : IPV6.test(host) || NAME.test(host);
}

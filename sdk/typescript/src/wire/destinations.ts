// Decides which hosts may receive the signed header, as specified by sdk/testdata/destinations.json. A server that has
// the header can call services inside the transaction.

import { isPrivate } from "./private-hosts.js";

const HOST = String.raw`((?:\*\.)?[\w$-]+(?:\.[\w$-]+)*\.?|\[[\da-f:.]+\])(?::(\d{1,5}))?`;
const HOST_ENTRY = new RegExp(`^()${HOST}$`);
const URL_ENTRY = new RegExp(String.raw`^(\w+:)//(?:[^/?#]*@)?${HOST}(?:[/?#].*)?$`);
const DEFAULT_PORTS: Record<string, string> = { "http:": "80", "https:": "443" };

/** The options of a wrapped HTTP client. */
export interface HttpClientOptions {
  /**
   * Further hosts that a transaction may call, each as a host, `HOST:PORT`, `*.DOMAIN` or a URL. Name only your own
   * services, because they receive the transaction's signed header.
   */
  destinations?: readonly string[];
}

/**
 * The hosts that the application has named as its own services.
 *
 * @experimental The adapter API is unstable, and may change in any release.
 */
export class Destinations {
  /** Each is a host, or all hosts in a domain if the name begins with `*.`. An empty port matches any. */
  readonly #hosts: { name: string; port: string }[];

  /** @throws {TypeError} if an entry is not a host, `HOST:PORT`, `*.DOMAIN` or a URL */
  constructor(readonly entries: readonly string[] = []) {
    if (!Array.isArray(entries)) throw new TypeError("destinations must be an array of strings");

    this.#hosts = entries.map((entry, index) => {
      const text = typeof entry === "string" ? entry.toLowerCase() : "";
      const [, protocol = "", name, port] = URL_ENTRY.exec(text) ?? HOST_ENTRY.exec(text) ?? [];

      // Do not quote the entry, because a URL may hold a password.
      if (!name) {
        throw new TypeError(
          `each destination must be a host, HOST:PORT, *.DOMAIN or a URL; correct entry ${index + 1}`,
        );
      }
      return { name: URL.parse(`http://${name}`)?.hostname ?? name, port: port ?? DEFAULT_PORTS[protocol] ?? "" };
    });
  }

  /** Reports whether a call may carry the signed header. A base URL takes the place of the private hosts. */
  allow(url: URL, baseUrl?: URL): boolean {
    if (baseUrl ? url.origin === baseUrl.origin : isPrivate(url)) return true;

    const calledPort = url.port || DEFAULT_PORTS[url.protocol];
    return this.#hosts.some(
      ({ name, port }) =>
        (name.startsWith("*") ? url.hostname.endsWith(name.slice(1)) : url.hostname === name) &&
        (!port || port === calledPort),
    );
  }
}

// Looks up the options for an incoming request. This happens before the application's router runs, because the options
// must also apply to SQL statements issued by the application's middleware.

import { checkIsolation } from "../branch/isolation.js";
import type { Problem } from "../wire/errors.js";
import type { RouteOptions, ServiceOptions } from "./options.js";

/** The validated options of one configured route. */
export class Route {
  readonly incoming: RouteOptions["incoming"];
  readonly isolation: RouteOptions["isolation"];
  readonly independent: boolean;
  readonly readWaits: boolean;
  readonly discardDeclinedWrites: boolean;
  /** The warnings already logged, as "TOPIC METHOD", keyed by the framework's route object. */
  readonly #warned = new WeakMap<object, Set<string>>();

  constructor({
    incoming,
    isolation,
    independent = false,
    readWaits = true,
    discardDeclinedWrites = false,
  }: RouteOptions) {
    if (incoming !== undefined && !["accept", "require", "ignore"].includes(incoming)) {
      throw new TypeError(`incoming must be "accept", "require" or "ignore"; got "${incoming}"`);
    }
    checkIsolation(isolation);
    for (const [name, value] of Object.entries({ independent, readWaits, discardDeclinedWrites })) {
      if (typeof value !== "boolean") throw new TypeError(`the option ${name} must be true or false; got "${value}"`);
    }

    this.incoming = incoming;
    this.isolation = isolation;
    this.independent = independent;
    this.readWaits = readWaits;
    this.discardDeclinedWrites = discardDeclinedWrites;
  }

  /**
   * Reports whether a successful request is expected to use a database or call a service. If such a request does
   * neither, its handler may have bypassed the transaction, for example through an unwrapped pool.
   */
  shouldWork(method: string): boolean {
    return this.incoming === "require" || ["POST", "PUT", "PATCH", "DELETE"].includes(method);
  }

  /** Warns once for each topic, method and matched route. */
  warnOnce(topic: string, method: string, warning: Problem, matched: object = this): void {
    const key = `${topic} ${method}`;
    const warned = this.#warned.get(matched) ?? new Set();
    if (warned.has(key)) return;
    this.#warned.set(matched, warned.add(key));

    process.emitWarning(String(warning.and(". This is logged once for each route")), "ConcordatWarning");
  }
}

/** A service's route table. The first matching pattern applies, and the service-wide options are the fallback. */
export class Routes {
  readonly #default: Route;
  /** The configured routes, in order. */
  readonly #named: { method?: string; matches: (path: string) => boolean; route: Route }[] = [];

  /** @throws {TypeError} for an invalid pattern or option */
  constructor(service: ServiceOptions) {
    this.#default = new Route(service);

    for (const [pattern, options] of Object.entries(service.routes ?? {})) {
      const [, method, path] = /^(?:([A-Z]+) )?(\/.*)$/.exec(pattern) ?? [];
      const hasPlaceholder = /\/[:{]/.test(pattern); // a router placeholder such as :id would never match
      if (!path || hasPlaceholder) {
        throw new TypeError(`the route "${pattern}" is not a pattern such as "/orders/*" or "POST /bookings"`);
      }

      const {
        incoming = service.incoming,
        isolation = service.isolation,
        independent = service.independent,
        readWaits = service.readWaits,
        discardDeclinedWrites = service.discardDeclinedWrites,
      } = options;
      if (!incoming) {
        throw new TypeError(
          `the route "${pattern}" would not accept transactions; give it incoming: "require", or remove it`,
        );
      }
      this.#named.push({
        method,
        matches: matcherOf(normalize(path)),
        route: new Route({ incoming, isolation, independent, readWaits, discardDeclinedWrites }),
      });
    }
  }

  /** Whether any route accepts or requires transactions. */
  get anyTakesPart(): boolean {
    const routes = [this.#default, ...this.#named.map(({ route }) => route)];
    return routes.some(({ incoming }) => incoming === "accept" || incoming === "require");
  }

  find(method: string, path: string): Route {
    if (this.#named.length === 0) return this.#default;

    const normal = normalize(path);
    const withSlash = `${normal}/`;
    const methods = [undefined, method, method === "HEAD" ? "GET" : method]; // routers send HEAD to GET handlers
    const found = this.#named.find(
      ({ method, matches }) => methods.includes(method) && (matches(normal) || matches(withSlash)),
    );
    return found?.route ?? this.#default;
  }
}

/**
 * Reports whether the path contains a "." or ".." segment. Only some routers resolve these, so the library cannot tell
 * which options apply. For example, "/orders/../login" matches the pattern for orders, but could reach a login handler
 * that must not take part in transactions.
 */
export function hasDotSegment(path: string): boolean {
  return path.split(/[/\\]|%2f|%5c/i).some((segment) => /^(\.|%2e){1,2}$/i.test(segment));
}

/**
 * Canonicalizes a path. Routers accept several spellings of the same path, so a request could otherwise bypass a
 * route's options by using a different spelling.
 */
function normalize(path: string): string {
  return `/${decode(path).toLowerCase().split("/").filter(Boolean).join("/")}`;
}

function decode(path: string): string {
  try {
    return decodeURI(path);
  } catch {
    return path; // the router will reject the malformed path
  }
}

/**
 * Returns a function that matches paths against a pattern with wildcards. A regular expression is avoided, because a
 * long path could cause excessive backtracking.
 */
function matcherOf(pattern: string): (path: string) => boolean {
  const [first = "", ...middle] = pattern.split("*");
  const last = middle.pop();
  if (last === undefined) return (path) => path === first;

  return (path) => {
    if (!path.startsWith(first)) return false;

    let end = first.length;
    for (const part of middle) {
      const start = path.indexOf(part, end);
      if (start < 0) return false;
      end = start + part.length;
    }
    return path.slice(end).endsWith(last);
  };
}

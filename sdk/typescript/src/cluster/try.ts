// The HTTP transport that sends a single request (a "try") to a single node. It uses node:https, because fetch cannot
// present a client certificate.
//
// After a failure, the client must know whether the request could have reached the node, because a commit request may
// take effect even if its response is lost. TryError records this in `sent`.

import * as http from "node:http";
import * as https from "node:https";
import * as net from "node:net";
import * as tls from "node:tls";
import { withoutContext } from "../support/storage.js";
import { race } from "../support/time.js";
import { ConcordatError, type ErrorKind, messageOf, named } from "../wire/errors.js";
import { traceHeaders } from "../wire/trace.js";
import { type ClusterOptions, explainUnknownAuthority, tlsOptions } from "./credentials.js";
import { checkOptions } from "./options.js";

/** A failed request to a node. `status` is the HTTP status, or 0 if there was no response. */
export class TryError extends Error {
  constructor(
    message: string,
    readonly status = 0,
    readonly details: { reason?: string; action?: string; rejected?: string; participant?: string; code?: string } = {},
    readonly sent = true,
  ) {
    super(message);
  }

  /**
   * What to do next: RESEND the same request, RETRY the whole transaction, or FAIL. The cluster specifies the action in
   * its error response. For network and proxy errors, the action is derived from `status`.
   */
  get action(): string {
    return this.details.action ?? ([0, 429, 502, 503, 504].includes(this.status) ? "RESEND" : "FAIL");
  }

  /** Whether the node confirmed that the request had no effect. */
  get rejected(): boolean {
    return this.details.rejected === "true";
  }

  /** Whether the cluster says that it cannot rule out an earlier commit with this id. */
  get mayHaveCommitted(): boolean {
    return this.details.reason === "MAY_HAVE_COMMITTED";
  }

  /**
   * Whether this error indicates a configuration problem, which waiting will not fix. Applies to Status requests, which
   * ask a node who the leader is.
   */
  get permanent(): boolean {
    const refused = this.status < 500 && this.action !== "RESEND";
    return refused || /CERT|^ERR_SSL_|^UNABLE_TO_/.test(this.details.code ?? "");
  }

  /** Converts this error to the one that the application receives. */
  as(kind: ErrorKind, id?: string): ConcordatError {
    const prefix =
      kind === "unknown-outcome"
        ? `the outcome of transaction ${id} is unknown; before you repeat the work, look it up with get(): `
        : "";
    const { reason, participant } = this.details;
    const advice = this.message.includes("got an unknown field")
      ? ". This library is newer than the nodes: run the new 'concordat database setup', and upgrade the nodes first"
      : "";
    const message = prefix + this.message + advice + (reason ? ` (${reason})` : "");
    return new ConcordatError(kind, named(this.#name(kind), message), { id, reason, participant });
  }

  #name(kind: ErrorKind): string {
    const { action, reason } = this.details;
    if (kind === "unknown-outcome") return "unknown-outcome";
    if (reason === "NOT_FOUND") return "not-found";
    if (this.status === 0 && this.permanent) return "credentials";

    const noNodeAnswered = !action && this.action === "RESEND";
    const lacksLeader = noNodeAnswered || reason === "NO_LEADER" || reason === "NOT_READY";
    return lacksLeader ? "no-leader" : "cluster-error";
  }
}

/** A request on its way to a node. */
export interface Try<T> {
  /** Never rejects. */
  answer: Promise<T | TryError>;
  abandon(reason: Error): void;
}

/** Manages the connections to the nodes. The constructor validates the options, but does not connect. */
export class Transport {
  readonly nodes: string[];
  readonly #token?: string;
  readonly #agents: Record<string, http.Agent>;

  constructor(given: ClusterOptions) {
    const options = checkOptions(given);
    tls.createSecureContext(tlsOptions(options)); // fail early if the credentials are invalid
    this.nodes = options.nodes;
    this.#token = options.token;
    // To make `sent` reliable, give a request its socket only after the connection and any TLS handshake have
    // succeeded. If a request fails before it has a socket, it was definitely not sent.
    const agent = (Agent: typeof http.Agent, event: string, dial: (to: net.TcpNetConnectOpts) => net.Socket) =>
      Object.assign(new Agent({ keepAlive: true, timeout: 60_000 }), {
        createConnection(
          { host, port, servername }: net.TcpNetConnectOpts & tls.ConnectionOptions,
          done: (error: unknown, socket?: net.Socket) => void,
        ) {
          new Promise<net.Socket>((resolve, reject) => {
            const socket = dial({ host, port, ...(servername && { servername }) }).setNoDelay();
            const timer = setTimeout(() => socket.destroy(new Error("no connection after 3 s")), 3000);
            socket.on("error", (error) => reject(explainUnknownAuthority(error)));
            socket.once("close", () => clearTimeout(timer));
            socket.once(event, () => resolve(socket)).once(event, () => clearTimeout(timer));
          }).then((socket) => done(null, socket), done);
        },
      });
    this.#agents = {
      "http:": agent(http.Agent, "connect", net.connect),
      "https:": agent(https.Agent, "secureConnect", (to) => tls.connect({ ...to, ...tlsOptions(options) })),
    };
  }

  /** Closes the idle connections, so that the next requests reconnect. */
  closeIdleConnections(): void {
    for (const agent of Object.values(this.#agents)) {
      for (const socket of Object.values(agent.freeSockets).flat()) socket?.destroy();
    }
  }

  /**
   * Sends one request: a POST if it has a body, and a GET otherwise.
   *
   * `timeout` is in milliseconds. `cluster` is the expected CLUSTER_ID/TIMELINE; a cluster with a different identity
   * rejects the request.
   */
  send<T>(url: string, timeout: number, signal?: AbortSignal, cluster?: string, body?: string): Try<T> {
    const headers = {
      // The node gets slightly less time, so that its own timeout error can still reach us.
      "request-timeout": `${Math.ceil(timeout * 0.9)}ms`,
      ...(body && { "content-type": "application/json" }),
      // `cluster` is undefined for Status requests. Those requests also omit the trace headers, because many
      // transactions share one Status response.
      ...(cluster && { "concordat-cluster": cluster, ...traceHeaders() }),
      ...(this.#token && { authorization: `Bearer ${this.#token}` }),
    };
    const { protocol } = new URL(url);
    const options = { method: body ? "POST" : "GET", agent: this.#agents[protocol], headers };
    let request: http.ClientRequest | undefined;
    let sent = false;
    const { promise: received, resolve, reject } = Promise.withResolvers<[status: number, content: string]>();

    const exchange = () => {
      signal?.throwIfAborted();
      request = (protocol === "http:" ? http : https).request(url, options, (response) => {
        const chunks: Buffer[] = [];
        response.on("data", (chunk) => chunks.push(chunk)).on("error", reject);
        response.on("end", () => resolve([response.statusCode ?? 0, Buffer.concat(chunks).toString()]));
      });
      request.on("socket", () => {
        sent = true;
      });
      request.on("error", reject).end(body);
    };

    Promise.try(withoutContext, exchange).catch(reject);
    const answer = race(received, signal, timeout)
      .then(([status, content]) => parse<T>(url, status, content))
      .catch((error) => {
        request?.destroy(); // a request that is still waiting for its socket must never be sent
        return new TryError(`${url}: ${messageOf(error)}`, 0, { code: String(Object(error).code) }, sent);
      });
    return { answer, abandon: reject };
  }
}

async function parse<T>(url: string, status: number, content: string): Promise<T | TryError> {
  if (status === 200) return Object(JSON.parse(content));

  // A node's errors are JSON, but a proxy's may be anything.
  const { message, details } = await Promise.try(() => Object(JSON.parse(content))).catch(() => ({}));
  return new TryError(message || `${url}: ${status}: ${content.slice(0, 200)}`, status, details ?? {});
}

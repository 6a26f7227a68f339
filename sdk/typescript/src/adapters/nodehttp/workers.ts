// Forwards requests between the worker processes of node:cluster or pm2.
//
// When a service keeps a database transaction open between calls (a hold), every later call must reach the process that
// has the connection (the holder). Workers share one port, so a load balancer cannot choose among them. A worker that
// receives another worker's call therefore forwards it over a Unix socket. If that is not possible, it responds with
// status 421, and the sender tries again.

import cluster from "node:cluster";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { lstatSync, mkdirSync, rmSync } from "node:fs";
import { createServer, type IncomingMessage, request, type Server, type ServerResponse } from "node:http";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { pipeline } from "node:stream/promises";
import type { TLSSocket } from "node:tls";
import { outside } from "../../adapter.js";
import { namedText } from "../../wire/errors.js";

/**
 * The header that carries the properties of the client's original connection, listed in PEER, to the other worker. IP
 * allowlists and `trust proxy` would otherwise see the Unix socket.
 */
const PEER_HEADER = "concordat-peer";
const PEER = ["remoteAddress", "remoteFamily", "remotePort", "localAddress", "localPort", "encrypted"] as const;

/** The socket paths on which this worker is listening. */
const listening = new Set<string>();
/** The requests that arrived from another worker, which must not be forwarded again. */
const relayed = new WeakSet<IncomingMessage>();
let warned = false;

const serverOf = (req: IncomingMessage) => req.socket.server as Server | null | undefined;

/** Returns a directory private to this user, so that others cannot read or forge requests. Returns "" on failure. */
function privateDirectory(): string {
  const path = join(tmpdir(), `concordat-node-${process.getuid?.()}`);
  try {
    mkdirSync(path, { mode: 0o700, recursive: true });
    const stats = lstatSync(path);
    if (stats.isDirectory() && stats.uid === process.getuid?.() && (stats.mode & 0o077) === 0) return path;
    warn(`other users can open ${path}`);
  } catch (error) {
    warn(error);
  }
  return "";
}

function warn(cause: unknown): void {
  if (warned) return;
  warned = true;

  const message = namedText(
    "workers-cannot-forward",
    "workers cannot forward calls to each other, so calls to a hold need more attempts; set TMPDIR to a short, " +
      `writable path: ${cause}`,
  );
  process.emitWarning(message, "ConcordatWarning");
}

/** Returns a holder's socket path. Hashing the listening address keeps services with the same name apart. */
function socketPath(req: IncomingMessage, holder: string): string | undefined {
  const address = cluster.isWorker && !relayed.has(req) && serverOf(req)?.address();
  if (!address) return undefined;

  // Check the directory every time: a cleanup job may have removed it, and another user may have recreated it.
  const directory = privateDirectory();
  const hash = createHash("sha256").update(JSON.stringify([process.ppid, address, holder]));
  return directory && join(directory, hash.digest("hex").slice(0, 20));
}

/** Listens on a Unix socket for calls from other workers, and passes them to the server that received `req`. */
export function listenForWorkers(req: IncomingMessage, holder: string): void {
  const path = socketPath(req, holder);
  const server = serverOf(req);
  if (!path || !server || listening.has(path)) return;
  listening.add(path);

  // Allow large headers here, because the forwarding worker has already enforced the application's own limit.
  const relay = createServer({ maxHeaderSize: 1 << 20 }, (req, res) => {
    const peer = JSON.parse(String(req.headers[PEER_HEADER] ?? "{}"));
    for (const name of PEER) Object.defineProperty(req.socket, name, { value: peer[name], configurable: true });
    delete req.headers[PEER_HEADER];

    relayed.add(req);
    server.emit("request", req, res);
  });
  void outside(() => relay.on("error", warn).listen({ path, exclusive: true }).unref());

  server.once("close", () => relay.close(() => listening.delete(path)));
  process.once("exit", () => rmSync(path, { force: true }));
}

/** Forwards a request to its holder, if that is a worker on the same port. Returns whether it did. */
export async function passToWorker(
  req: IncomingMessage & { originalUrl?: string },
  res: ServerResponse,
  holder: string,
): Promise<boolean> {
  const socket = req.socket as Partial<TLSSocket>;

  // Forward only HTTP/1 requests whose body is still unread. Do not forward a request with a TLS client certificate,
  // because the holder would not see the certificate.
  const canBeCopied = req.httpVersionMajor === 1 && !req.readableDidRead && !socket.getPeerX509Certificate?.();
  const path = canBeCopied && socketPath(req, holder);
  if (!path) return false;

  const connection = connect(path);
  if (!(await once(connection, "connect").catch(() => false))) return false;
  res.once("close", () => connection.destroy()); // the holder must notice a cancelled call

  const peer = JSON.stringify(Object.fromEntries(PEER.map((name) => [name, socket[name]])));
  try {
    const response = await new Promise<IncomingMessage>((resolve, reject) => {
      const headers = { ...req.headers, [PEER_HEADER]: peer };
      const options = { method: req.method, path: req.originalUrl ?? req.url, headers };
      req.pipe(request({ ...options, createConnection: () => connection }, resolve).on("error", reject));
    });

    // Leave out the hop-by-hop headers, which describe the Unix socket rather than the client's connection.
    const { connection: _, "keep-alive": __, ...headers } = response.headers;
    res.writeHead(response.statusCode ?? 500, response.statusMessage, headers).flushHeaders();
    await pipeline(response, res);
  } catch {
    res.destroy(); // as if the holder's own connection had broken
  }
  return true;
}

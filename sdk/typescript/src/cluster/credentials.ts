// Loads the TLS credentials with which a client connects to the cluster, and verifies that the server is a node of
// that cluster.

import { X509Certificate } from "node:crypto";
import { existsSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import * as tls from "node:tls";
import { namedText } from "../wire/errors.js";

/** The options for connecting to the cluster. The corresponding environment variables are shown in parentheses. */
export interface ClusterOptions {
  /**
   * The URLs of the nodes' HTTP interfaces (CONCORDAT_HTTP_NODES). An `http://` URL works only if the node was started
   * with `--insecure`.
   */
  nodes: string[];
  /**
   * The path of a PEM file containing the client certificate, CA certificates and private key, or of a directory
   * containing tls.crt, tls.key and ca.crt (CONCORDAT_CREDENTIALS). The files are reread for every new connection.
   */
  credentials?: string;
  /** A bearer token to use instead of a client certificate (CONCORDAT_TOKEN). */
  token?: string;
  /**
   * The path of a PEM file of trusted CAs (CONCORDAT_CA). Defaults to the CAs in `credentials`, or else Node's trust
   * store.
   */
  ca?: string;
}

/** Returns the TLS options. Rereads the files on every call, so that a new connection gets renewed credentials. */
export function tlsOptions({ credentials, token, ca }: ClusterOptions): tls.ConnectionOptions {
  for (const [what, path] of Object.entries({ credentials, CAs: ca })) {
    if (path && !existsSync(path))
      throw new Error(
        namedText("credentials", `cannot find the ${what}; the path is not shown, because it may be a secret`),
      );
  }

  const options: tls.ConnectionOptions = { rejectUnauthorized: true };
  let authorities: X509Certificate[] = [];
  let domain: string | undefined;
  if (credentials) {
    // A single file contains the client's certificate, then the CAs, and the key.
    const isDirectory = statSync(credentials).isDirectory();
    const path = (name: string) => (isDirectory ? join(credentials, name) : credentials);
    const [own, ...others] = readCertificates(path("tls.crt"));
    if (!token) Object.assign(options, { cert: [own, ...others].join(""), key: readPem(path("tls.key")) });
    if (!ca) authorities = isDirectory ? readCertificates(path("ca.crt")) : others;
    domain = spiffeIds(own?.subjectAltName).map(parseIdentity).find(Boolean)?.domain;
  }
  if (ca) authorities = readCertificates(ca);

  if (authorities.length > 0) {
    options.ca = trustedAmong(authorities).map(String);
    options.allowPartialTrustChain = true; // a trusted CA need not be a root
  }
  options.checkServerIdentity = (host, server) => verifyNode(server, domain) ?? tls.checkServerIdentity(host, server);
  return options;
}

/** Adds advice to the error of a connection whose server has a certificate from an unknown CA. */
export function explainUnknownAuthority(error: NodeJS.ErrnoException): Error {
  if (/SELF_SIGNED_CERT|^UNABLE_TO_(GET_ISSUER|VERIFY_LEAF)/.test(error.code ?? "")) {
    error.message +=
      "; if the server is a proxy with another CA's certificate, set CONCORDAT_CA to a file with only that CA";
  }
  return error;
}

function readPem(path: string): string {
  const content = readFileSync(path);
  if (["fffe", "feff"].includes(content.toString("hex", 0, 2)))
    throw new Error(namedText("credentials", `${path} is encoded in UTF-16; save it as UTF-8`));
  return content.toString();
}

function readCertificates(path: string): X509Certificate[] {
  const blocks = readPem(path).match(/-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----/g);
  if (!blocks) throw new Error(namedText("credentials", `${path} contains no certificate in PEM format`));
  return blocks.map((block) => new X509Certificate(block));
}

/**
 * Returns the CAs with a SPIFFE ID or, if there are none, all certificates. The file of a cluster with a subordinate CA
 * also has the CAs above that one, which sign the certificates of unrelated servers.
 */
function trustedAmong(certificates: X509Certificate[]): X509Certificate[] {
  const own = certificates.filter(({ ca, subjectAltName }) => ca && spiffeIds(subjectAltName).length > 0);
  return own.length > 0 ? own : certificates;
}

function spiffeIds(subjectAltName = ""): string[] {
  return subjectAltName.match(/(?<=URI:"?)spiffe:\/\/[^,]*/g) ?? [];
}

/** Parses spiffe://DOMAIN/ROLE/NAME. DOMAIN may contain slashes. */
function parseIdentity(id: string): { domain?: string; role?: string } | undefined {
  return /^spiffe:\/\/(?<domain>.+)\/(?<role>[^/]+)\/[^/]+$/.exec(id)?.groups;
}

/**
 * Rejects a server with a SPIFFE ID other than that of a node in the client's domain, if the client has one. Checking
 * the host name is not enough, because the same CA may have issued certificates for that host to participants, or to
 * the nodes of another cluster.
 */
function verifyNode(server: tls.PeerCertificate, domain?: string): Error | undefined {
  const failure = (message: string) => Object.assign(new Error(message), { code: "CERT_IDENTITY" });
  for (const id of spiffeIds(server.subjectaltname)) {
    const identity = parseIdentity(id);
    if (identity?.role !== "node") return failure(`the server is not a node: its certificate names ${id}`);
    if (domain && identity.domain !== domain)
      return failure(`the server is not a node of this client's cluster, ${domain}: its certificate names ${id}`);
  }
  return undefined;
}

// Loads the TLS credentials with which a client connects to the cluster, and verifies that the server is a Concordat
// node.

import { existsSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import * as tls from "node:tls";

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
      throw new Error(`cannot find the ${what}; the path is not shown, because it may be a secret`);
  }

  const options: tls.ConnectionOptions = { checkServerIdentity, rejectUnauthorized: true };
  if (credentials) {
    // `texts` is [certificate, key, CAs] for a directory. A single file contains all three, and its first certificate
    // is the client's own.
    const files = statSync(credentials).isDirectory() ? ["tls.crt", "tls.key", "ca.crt"] : [""];
    const texts = files.map((file) => readFileSync(join(credentials, file), "utf8"));
    const certificates = texts[0]?.match(/-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----/g) ?? [];
    if (certificates.length === 0) throw new Error(`${credentials} contains no certificate in PEM format`);
    if (!token) Object.assign(options, { cert: certificates.join("\n"), key: texts[1] ?? texts[0] });
    options.ca = texts[2] ?? (certificates.length > 1 ? certificates.slice(1) : undefined);
  }
  if (ca) options.ca = readFileSync(ca);
  return options;
}

/**
 * Verifies the server's role as well as its host name, because participants and clients on the same host have
 * certificates from the same CA.
 */
function checkServerIdentity(host: string, certificate: tls.PeerCertificate): Error | undefined {
  // A node's certificate names it as spiffe://DOMAIN/node/NAME. DOMAIN may contain slashes.
  const identities = certificate.subjectaltname?.match(/(?<=URI:"?)spiffe:\/\/[^,]*/g);
  const uri = identities?.find((identity) => !/^spiffe:\/\/.+\/node\/[^/]+$/.test(identity));
  if (uri)
    return Object.assign(new Error(`the server is not a node: its certificate names ${uri}`), { code: "CERT_ROLE" });
  return tls.checkServerIdentity(host, certificate);
}

import { readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import * as tls from "node:tls";

/** How to reach the cluster. */
export interface ClusterOptions {
  /** The URLs of the nodes' HTTP interfaces (CONCORDAT_HTTP_NODES). `http://` works only with `--insecure`. */
  nodes: string[];
  /**
   * The path of a PEM file with the client's certificate, its CAs and its key, or of a directory with tls.crt, tls.key
   * and ca.crt (CONCORDAT_CREDENTIALS). It is read again for each new connection.
   */
  credentials?: string;
  /** Replaces the certificate (CONCORDAT_TOKEN). */
  token?: string;
  /** The path of a PEM file with the CAs to trust (CONCORDAT_CA). The default is those of the credentials, or else Node's. */
  ca?: string;
}

/** Reads the files each time, so that a new connection gets renewed credentials. */
export function tlsOptions({ credentials, token, ca }: ClusterOptions): tls.ConnectionOptions {
  const options: tls.ConnectionOptions = { checkServerIdentity, rejectUnauthorized: true };
  if (credentials) {
    const files = statSync(credentials).isDirectory() ? ["tls.crt", "tls.key", "ca.crt"] : [""];
    const texts = files.map((file) => readFileSync(join(credentials, file), "utf8"));
    const certificates = texts[0]?.match(/-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----/g) ?? [];
    if (certificates.length === 0) throw new Error(`${credentials} has no certificate in PEM`);
    if (!token) Object.assign(options, { cert: certificates.join("\n"), key: texts[1] ?? texts[0] });
    options.ca = texts[2] ?? (certificates.length > 1 ? certificates.slice(1) : undefined);
  }
  if (ca) options.ca = readFileSync(ca);
  return options;
}

/** A participant or client on the node's host has a certificate of the same CA. */
function checkServerIdentity(host: string, certificate: tls.PeerCertificate): Error | undefined {
  const [uri] = /URI:"?spiffe:\/\/[^/]*\/(?!node\/)[^,]*/.exec(certificate.subjectaltname ?? "") ?? [];
  if (uri)
    return Object.assign(new Error(`the server is not a node: its certificate names ${uri}`), { code: "CERT_ROLE" });
  return tls.checkServerIdentity(host, certificate);
}

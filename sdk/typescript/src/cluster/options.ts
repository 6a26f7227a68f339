// Reads and checks the options for connecting to the cluster. See sdk/testdata/variables.json for test vectors.

import { namedText } from "../wire/errors.js";
import type { ClusterOptions } from "./credentials.js";

export function fromEnvironment({ env } = process): ClusterOptions {
  return {
    nodes: [env.CONCORDAT_HTTP_NODES ?? ""],
    credentials: env.CONCORDAT_CREDENTIALS?.trim(),
    token: env.CONCORDAT_TOKEN,
    ca: env.CONCORDAT_CA?.trim(),
  };
}

/** Returns the options with one URL for each node, and without white space around the URLs and the token. */
export function checkOptions(options: ClusterOptions): ClusterOptions {
  const urls = options.nodes.join().match(/[^,\s]+/g);
  if (!urls) {
    throw new TypeError(
      namedText(
        "client-not-configured",
        "the client has no nodes; set CONCORDAT_HTTP_NODES, which 'concordat dev' prints, or pass the nodes option; " +
          "in a test, first call enableTestMode() from concordat/testing",
      ),
    );
  }
  const token = options.token?.trim();
  if (token && !/^[!-~]+$/.test(token))
    throw new TypeError(namedText("client-not-configured", "the token must be one word of printable ASCII characters"));

  const nodes = urls.map((url) => {
    // Reject query strings, because they may contain secrets and the URL appears in error messages.
    if (url.includes("?"))
      throw new TypeError(
        namedText("client-not-configured", `remove the query string from the URL of the node ${url.split("?")[0]}`),
      );

    const node = url.replace(/^\w+/, (scheme) => scheme.toLowerCase()).replace(/\/+$/, "");
    if (!/^https?:\/\//.test(node) || !URL.canParse(node))
      throw new TypeError(
        namedText("client-not-configured", `the node "${url}" is not a URL such as https://HOST:7201`),
      );
    if (token && node.startsWith("http:"))
      throw new TypeError(
        namedText(
          "client-not-configured",
          `${url} would receive the token without encryption; use https://, or remove the token`,
        ),
      );
    return node;
  });
  return { ...options, nodes, token };
}

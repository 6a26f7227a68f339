import assert from "node:assert/strict";
import { test } from "node:test";
import type { PeerCertificate } from "node:tls";
import { tlsOptions } from "../dist/cluster/credentials.js";

test("a server's identity is checked as in all libraries", () => {
  const { nodes, others, unrelated } = require("../../testdata/identities.json");
  const { checkServerIdentity } = tlsOptions({ nodes: [] });

  for (const uri of [...nodes, ...others, ...unrelated]) {
    const error = checkServerIdentity?.("n1", { subjectaltname: `URI:${uri}, DNS:n1` } as PeerCertificate);
    assert.equal(error !== undefined, others.includes(uri), uri);
  }
});

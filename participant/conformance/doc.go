// Package conformance tests a resource.Manager. It acts as the cluster: it sends requests twice, late and out of
// order, crashes the manager around each durable write, and compares the answers with a model of the protocol.
//
// This API is unstable: any release may change it (docs/reference/compatibility.md).
//
// Describe in a [Harness] how to open and crash your store, and what payload adds one to a counter. Then call [Test]
// from a test of your own, as the example shows. A failure lists what was sent, what was expected, and why it matters.
//
// Use an empty store, because the suite binds it to a fake cluster. The suite cannot simulate a power failure, so
// verify separately that your writes are synced.
package conformance

// Package kv is a participant with an embedded key-value store, for tests and small data sets. The data are on one
// disk and are not replicated.
//
// This API is unstable: any release may change it (docs/reference/compatibility.md).
//
// Write the [Work] of one branch as calls of a [Tx]. [Open] a directory with it, and pass the [Store] to
// participant.Serve, as the example shows:
//
//	store, err := kv.Open(ctx, kv.Options{Name: "seats", Dir: "/var/lib/seats", Work: book})
//
// Branches are serializable: each locks the keys that it uses until its transaction is decided. They cannot deadlock,
// because the younger of two transactions gives way and is retried.
package kv

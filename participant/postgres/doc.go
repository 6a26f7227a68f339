// Package postgres makes a PostgreSQL database a participant. It needs a version that the manual lists, with
// max_prepared_transactions above 0, and a direct connection or a pooler in session mode.
//
// This API is unstable: any release may change it (docs/reference/compatibility.md).
//
// Write the [Work] of one branch as ordinary queries on a pgx.Tx, without a commit. [Open] the database with it, and
// pass the [Store] to participant.Serve, as the example shows:
//
//	store, err := postgres.Open(ctx, postgres.Options{Name: "seats", DSN: "postgres://seats@db.example/seats?sslmode=verify-full", Work: book})
//
// The Store prepares the transaction with PREPARE TRANSACTION, and commits it when the cluster has decided. Several
// processes may serve the same participant.
//
// The participant's own tables are in the schema concordat, which 'concordat database setup' installs.
// docs/operate/databases.md in the repository covers server settings and privileges.
package postgres

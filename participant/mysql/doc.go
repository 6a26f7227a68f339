// Package mysql makes a MariaDB or MySQL database a participant. It needs a version that the manual lists, and a direct
// connection, without a pooler. Support for MariaDB is experimental.
//
// This API is unstable: any release may change it (docs/reference/compatibility.md).
//
// Write the [Work] of one branch as ordinary queries on a *sql.Conn, without BEGIN or COMMIT. [Open] the database with
// it, and pass the [Store] to participant.Serve, as the example shows:
//
//	store, err := mysql.Open(ctx, mysql.Options{Name: "payments", DSN: "payments@tcp(db.example:3306)/bank?tls=true", Work: charge})
//
// The Store runs the work in an XA transaction, and commits it when the cluster has decided. Several processes may
// serve the same participant.
//
// The Store opens its own connections. With a Work and the default Options, the server needs max_connections of at least 43.
//
// The journal, the participant's record of each transaction, is in a second database, which it uses through a role. If
// these are missing, the error of Open has the statements that an administrator must run. docs/operate/databases.md in the
// repository covers server settings and privileges.
package mysql

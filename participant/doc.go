// Package participant lets a Go service take part in transactions that clients submit to a Concordat cluster.
//
// This API is unstable: any release may change it (docs/reference/compatibility.md).
//
// A transaction has one branch for each participant, with a payload. Your service executes the payload in a local
// transaction and votes. It keeps its locks until the cluster decides, and then all branches commit or none does.
//
// A service that joins the transactions of its callers on its own database connections does not need this package,
// but the library in sdk/go.
//
// # Embedding a participant
//
// Add the module to your project:
//
//	go get github.com/concordat-tx/concordat@main
//
// Choose the kind that holds your data: package postgres, mysql (also, experimentally, for MariaDB), kv (an embedded key-value store)
// or tcc (an HTTP service with try, confirm and cancel). Then write the work of one branch:
//
//	import (
//		"github.com/concordat-tx/concordat/participant"
//		"github.com/concordat-tx/concordat/participant/postgres"
//		"github.com/jackc/pgx/v5"
//	)
//
//	func book(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
//		var booking struct{ Flight string }
//		if err := json.Unmarshal(w.Payload, &booking); err != nil {
//			return nil, participant.Refuse("not a booking: %v", err)
//		}
//		tag, err := tx.Exec(ctx, "UPDATE flight SET free = free - 1 WHERE name = $1 AND free > 0", booking.Flight)
//		if err == nil && tag.RowsAffected() == 0 {
//			err = participant.Refuse("%s is full", booking.Flight)
//		}
//		return nil, err
//	}
//
// Open the store with the participant's name, and [Serve] it:
//
//	store, err := postgres.Open(ctx, postgres.Options{Name: "flights", DSN: dsn, Work: book})
//	if err != nil {
//		return err
//	}
//	defer store.Close()
//	listener, err := net.Listen("tcp", "127.0.0.1:7310")
//	if err != nil {
//		return err
//	}
//	nodes := []string{"127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"}
//	return participant.Serve(ctx, participant.Config{Store: store, Listener: listener, Nodes: nodes})
//
// Serve registers the name with the cluster. Clients can then send it payloads, which the work must validate.
//
// # The first transaction
//
// Start three nodes as in docs/start/failover.md; 'concordat dev' is only for its own agents. PostgreSQL needs
// max_prepared_transactions above 0, and the table:
//
//	CREATE TABLE flight (name text PRIMARY KEY, free integer NOT NULL);
//	INSERT INTO flight VALUES ('LH1', 1);
//
// Start your service, and book the seat. A second try aborts with "LH1 is full".
//
//	concordat tx submit --branch flights='{"flight":"LH1"}'
//
// A program does the same with Client.Submit of sdk/go.
//
// On one machine, TLS needs no setting. On several, run 'concordat cert issue participant flights', and set Credentials
// in [Config] to that file. The nodes must reach the listener: set Advertise if it listens on all addresses. A client
// needs a grant that names the participant; see docs/operate/security.md.
//
// # Saying no
//
// Return [Refuse] if the request is not allowed. It aborts the whole transaction, as an ordinary error does. Two errors
// let the work run again: [Conflict], if it may succeed after another transaction, and [Transient], for up to three tries
// in all. Since work may run more than once and be rolled back later, it must have no effects outside its transaction.
//
// # After a crash
//
// Your service needs no recovery code. A branch that has voted yes survives a crash, and Serve asks the cluster for
// its outcome. In a SQL database, Serve also finds and settles orphaned branches, which an application prepared and
// then left behind. The code for both is in participant/internal/server.
//
// To make another kind of data a participant, see package resource.
package participant

// Package concordat makes the work of several services and databases one transaction: all of it commits, or none.
// The application keeps its own pool, driver and ORM. The package needs only the standard library.
//
// Only HTTP and unary gRPC calls carry a transaction. Work behind any other transport, such as a message queue, commits
// alone, even if the caller rolls back.
//
// # Start
//
// The repository has a tutorial, docs/start/go.md. The module is not published yet.
// Add it to yours from a clone of the repository:
//
//	go mod edit -replace github.com/concordat-tx/concordat/sdk/go=CLONE/sdk/go
//	go mod edit -require github.com/concordat-tx/concordat/sdk/go@v0.1.0
//
// This command runs a cluster and an agent for each database, and prints the variables that callers and services read:
//
//	concordat dev --postgres orders=postgres://localhost/orders --mysql stock='root@/stock'
//
// # A service
//
// A service wraps its pool with [WrapDB], and its router with [Service.Middleware]. It shares a key with its callers, in
// CONCORDAT_SIGNING_KEYS, and joins only transactions that are signed with it. It needs no port, certificate or
// registration, and never talks to the cluster.
//
//	db.SetMaxIdleConns(16) // set limits first: those of the wrapped pool do not reach the connections
//	db = concordat.WrapDB(db)
//	service, err := concordat.NewService(concordat.ServiceConfig{Name: "stock", Routes: map[string]concordat.Route{
//		"POST /take/{item}": {Incoming: concordat.Require},
//	}})
//	http.ListenAndServe(":8080", service.Middleware(mux))
//
// Only the routes that it names take part, and the others refuse a transaction with status 403; see [ServiceConfig].
//
// A request is one database transaction, your own transactions are savepoints in it, and only the database rolls back.
// So check each route for caches, files and messages, with docs/guides/existing-code.md. With MariaDB or MySQL, also
// declare an isolation level in [ServiceConfig.Default], usually sql.LevelReadCommitted; docs/guides/mysql.md says why.
//
// Handlers must pass the request's context to every statement: db.ExecContext(ctx, …), GORM's db.WithContext(ctx),
// sqlc's queries. A statement without that context would commit outside the transaction, so it fails with
// [ErrNoTransaction], also in an ordinary request: the pool is strict.
//
// A background job cannot see the rows of its request before the commit. Start it from [AfterCommit], or from a job queue in
// the database; only the queue survives a crash. For work that needs none of those rows, such as a migration, mark the
// context with [Outside], or use the pool that you have passed to WrapDB.
//
// In an existing application, start with the option [Lenient]. A strict pool would break the requests and jobs that pass no
// context, although they have no transaction. A lenient one runs them as before, and logs each such place once.
//
// If the handler answers with a status below 400, its work is prepared: stored, and ready for the caller's commit.
// Otherwise it is rolled back. A request without a transaction fails on a route with [Require], and otherwise
// commits by itself, as before.
//
// # A caller
//
// A caller runs a function in [Client.Transaction]. The function uses wrapped pools of its own, and calls services
// through [Transport]. A service may call further services in the same way.
//
//	services := &http.Client{Transport: concordat.Transport(nil)}
//	_, err := client.Transaction(ctx, func(ctx context.Context) error {
//		if _, err := db.ExecContext(ctx, "INSERT INTO orders (item) VALUES ($1)", item); err != nil {
//			return err
//		}
//		req, _ := http.NewRequestWithContext(ctx, "POST", "http://stock/take/"+item, nil)
//		resp, err := services.Do(req)
//		if err != nil {
//			return err
//		}
//		defer resp.Body.Close()
//		if resp.StatusCode != http.StatusOK {
//			return fmt.Errorf("stock: %s", resp.Status)
//		}
//		return nil
//	})
//
// If the work is known in advance, [Client.Submit] sends it to the participants as payloads, in one request.
//
// # Calling one service twice
//
// By default, each call is prepared when it returns. A second call could not read the writes of the first, so it fails
// with [ErrSecondCall]. With [WithHold], the service holds its database transaction open between the calls:
//
//	_, err := client.Transaction(ctx, func(ctx context.Context) error {
//		id, err := orders.Create(ctx)
//		if err != nil {
//			return err
//		}
//		return orders.AddLine(ctx, id, "tea") // sees the new order
//	}, concordat.WithHold())
//
// Also use it to read in one call and write in the next, because only then can the database prevent a lost update.
// That also covers "GET gives 404, so POST": a failed call loses its writes, but the service keeps its snapshot.
//
// The service needs a [ServiceConfig.Name]. It needs no sticky sessions: a call is sent again until it reaches the right
// replica. The caller ends the hold with an OPTIONS request, so put the middleware outside the router, CORS and
// authentication, and let your API gateway pass that method.
//
// # Retries, deadlocks and errors
//
// Two transactions can deadlock across two databases, and neither database sees that. So the function waits only about a
// second for a lock, and is then rolled back and retried. One execution of the function is called a run. A retry would
// repeat side effects, so leave them to [AfterCommit] and [AfterRollback], or turn retries off with [WithMaxRetries].
// Callbacks are best effort. For a message that must not be lost, see docs/guides/job-queues.md.
//
// A call that answers with a status of 400 or more is rolled back alone, and the transaction may go on without it. So
// check the status, and return an error if the transaction needs that work.
//
// A run has 10 s; see [WithTimeout]. It keeps its locks until it ends, so do slow work outside.
//
// After [ErrUnknownOutcome] the transaction may have committed. Ask [Client.Get], or pass an idempotency key to [WithID]
// and call again.
//
// To see why a transaction has rolled back, look for its name in the console or in 'concordat tx list'; see [WithName].
//
// # Local transactions
//
// Your code may still call BeginTx, Commit and Rollback. In a run, such a local transaction becomes a savepoint, because
// its work must stay open until the global commit. Rollback and SET LOCAL work as before. If a PostgreSQL function changes
// a setting, declare its scope as docs/guides/postgres.md shows.
//
// All local transactions of a request share one connection. So once one has written, a statement of another goroutine waits
// for its end, as for a lock. After the run's lock timeout, a write fails with [ErrConflict], and a query runs. Such a
// query sees the uncommitted writes of the open transaction, and so does one of that transaction's own goroutine.
//
// In PostgreSQL, each write outside a local transaction has a savepoint too. Many of them slow down other sessions, so the
// library logs a warning at the 64th. Put one local transaction around such a loop.
//
// A savepoint cannot imitate everything. These fail the run with [ErrRollbackOnly], and the error says what to do:
//
//   - a write with db.ExecContext or a second transaction, while the goroutine's first transaction has uncommitted writes;
//   - a transaction that reads and then writes, if another has written in between and the isolation level forbids a lost update;
//   - a Rollback of writes that another transaction may have read;
//   - a Rollback after the transaction has called a service that wrote, because that work would still commit;
//   - a stricter isolation level after the first statement (see [Route] and [WithIsolation]);
//   - in MariaDB and MySQL, a transaction after an earlier read, unless you declare an isolation level;
//   - GET_LOCK, a pg_advisory_lock that the request does not release, or NOTIFY.
//
// # Tenants
//
// A request takes one connection from each pool, with the context of its first statement. So a connector or driver hook
// that chooses a database or tenant from the context is asked once, also for all calls of a hold. Declare that with
// [TenantFrom]: the run then fails if a later statement has another tenant in its context. The library cannot see into a
// connector, so without the declaration that statement would run as the first tenant. To use several tenants, set each with
// SET LOCAL instead.
//
// # Unit tests
//
// [NewTestClient] needs no cluster, and works with your test database or a mock. With ForceRetry it runs each function
// twice, so the test notices a side effect that a retry would repeat. Call it before you make a service without a key, or
// wrap a pool of SQLite:
//
//	client := concordat.NewTestClient(concordat.TestConfig{ForceRetry: true})
//	if _, err := client.Transaction(ctx, shop.Checkout); err != nil || len(mailer.Sent) != 1 {
//		t.Errorf("got %v and %d mails", err, len(mailer.Sent))
//	}
//
// # Tracing
//
// With the module concordatotel, one OpenTelemetry trace runs from the caller through its services to the cluster:
//
//	tracer := concordatotel.Tracer(otel.GetTracerProvider())
//	client, err := concordat.NewClient(concordat.Config{Tracer: tracer})
//	service, err := concordat.NewService(concordat.ServiceConfig{Name: "stock", Routes: routes, Tracer: tracer})
//
// # Graceful shutdown
//
// A service keeps holds and callbacks in memory. Stop it in this order:
//
//	service.Drain(ctx)              // lets the transactions finish that will call again
//	server.Shutdown(ctx)
//	concordat.WaitForCallbacks(ctx) // needs the database
//	db.Close()
//
// # Frameworks
//
// The library needs Go 1.23, concordatotel 1.25, and concordatgrpc 1.26. It is tested with these:
//
//	framework            version  what to add
//	net/http             Go 1.26  Service.Middleware, Transport
//	gin                  1.12     Service.Middleware, the module concordatgin
//	Echo                 4.16     Service.Middleware, the module concordatecho
//	connect-go           1.21     Service.Middleware, Transport; unary calls
//	grpc-go              1.85     the module concordatgrpc; unary calls
//	GORM                 1.31     WrapDB
//	sqlc                          WrapDB, or the module concordatpgx
//	pgx                  5.12     WrapDB, or the module concordatpgx for pgxpool
//	lib/pq               1.12     WrapDB
//	go-sql-driver/mysql  1.10     WrapDB
//	OpenTelemetry        1.45     the module concordatotel
//
// Those modules are in the subdirectories of this one; add them to go.mod in the same way.
// With gin or Echo, add the module's ReportErrors, or no request can commit in a transaction.
// With gin, pass c.Request.Context() to statements, not c. Echo 5 and Fiber are not supported.
//
// An adapter for anything else needs only [Service.Join], [Call] and [InTransaction].
// That API for adapters is unstable: it may change in any release.
//
// # Patches and guesses
//
// The library patches nothing. Go has no API for the following, so it looks for itself:
//
//   - It identifies a goroutine by the number in the first line of its stack trace. That tells whether a statement can wait for
//     an open transaction, whether a callback belongs to one that rolls back, and whether a call or a statement on a [Lenient]
//     pool has lost its context.
//   - The log of a [Lenient] pool names the calls on the stack that belong to the main module.
//   - If no adapter watches a request, it looks for gin and Echo in the call stack, and then refuses the commit.
//     It also recognizes Echo's response by its methods, which only chooses between two errors.
//   - The adapter of gin recognizes gin's recoveries by their names, and refuses a request if one comes after it.
//   - When the body of a redirect is closed, it looks for http.Client.Do in the call stack. The client has then rejected the
//     redirect, and the service's writes must not commit.
//   - It knows that the errors of pgx and lib/pq have a SQLSTATE. It tests any other driver, with one harmless error.
//   - Without [WithName], a transaction is named after its function. Only reports and lock timeouts depend on that.
package concordat

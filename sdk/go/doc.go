// Package concordat combines the work of several services and databases into one atomic transaction. Your application
// keeps its own pool, driver and ORM. The package depends only on the standard library.
//
// Only HTTP and unary gRPC calls carry a transaction. Work requested through any other transport, such as a message
// queue, commits on its own, even if the caller rolls back.
//
// This release has upgrade level 4. The steps of higher levels in CHANGELOG.md apply when you upgrade it.
//
// # Getting started
//
// The repository has a tutorial, docs/start/go.md. Add the module to your project:
//
//	go get github.com/concordat-tx/concordat/sdk/go@main
//
// The following command starts a cluster with one agent per database, and prints the environment variables that
// configure callers and services:
//
//	concordat dev --postgres orders=postgres://localhost/orders --mysql stock='root@/stock'
//
// # A service
//
// A service wraps its pool with [WrapDB] and its router with [Service.Middleware]. It shares a key with its callers
// through CONCORDAT_SIGNING_KEYS, and joins only transactions signed with that key. It needs no extra port, certificate
// or registration, and never contacts the cluster.
//
//	db.SetMaxIdleConns(16) // set limits before wrapping, so that they apply to the real connections
//	db = concordat.WrapDB(db)
//	service, err := concordat.NewService(concordat.ServiceConfig{Name: "stock", Routes: map[string]concordat.Route{
//		"POST /take/{item}": {Incoming: concordat.Require},
//	}})
//	http.ListenAndServe(":8080", service.Middleware(mux))
//
// Only the listed routes take part. Other routes refuse transactions with status 403; see [ServiceConfig].
//
// Each request runs as one database transaction, in which your own transactions become savepoints. A rollback undoes
// only database changes, so review each route's use of caches, files and messages; see docs/guides/existing-code.md.
// With MariaDB or MySQL, also declare an isolation level in [ServiceConfig.Default], usually sql.LevelReadCommitted.
// See docs/guides/mysql.md for the reason.
//
// Handlers must pass the request's context to every statement, whether they use db.ExecContext(ctx, …), GORM's
// db.WithContext(ctx) or sqlc's queries. A statement without that context would commit outside the transaction. The
// pool is therefore strict: such a statement fails with [ErrNoTransaction], even in an ordinary request.
//
// A background job cannot see the rows that a request wrote until they commit. Start the job from [AfterCommit], or use
// a database-backed job queue if the job must survive a crash. For work that does not depend on those rows, such as a
// migration, mark the context with [Outside] or use the original pool.
//
// In an existing application, start with the [Lenient] option. A strict pool would break requests and jobs that pass no
// context, even if they are not in a transaction. A lenient pool runs them as before, and logs each call site once.
//
// If the handler responds with a status below 400, its work is prepared: stored durably, ready for the caller's commit.
// Otherwise it is rolled back. A request without a transaction commits on its own as before, unless its route uses
// [Require].
//
// # A caller
//
// A caller passes a function to [Client.Transaction]. The function can use its own wrapped pools, and call services
// through [Transport]. A service can call further services in the same way.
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
// If the work is known in advance, [Client.Submit] sends it to the participants as payloads, in a single request.
//
// # Calling one service twice
//
// By default, a service prepares its work at the end of each call. A second call would be unable to see the first
// call's writes, so it fails with [ErrSecondCall]. With [WithHold], the service keeps its database transaction open
// between calls:
//
//	_, err := client.Transaction(ctx, func(ctx context.Context) error {
//		id, err := orders.Create(ctx)
//		if err != nil {
//			return err
//		}
//		return orders.AddLine(ctx, id, "tea") // sees the new order
//	}, concordat.WithHold())
//
// This open transaction is called a hold. You also need a hold if you read in one call and write in the next, because
// only then can the database prevent a lost update. This applies even if the first call fails. For example, a GET may
// return 404, after which you send a POST to create the missing row. The service rolls back a failed call's writes, but
// keeps its snapshot for the next call.
//
// To support holds, a service needs a [ServiceConfig.Name]. It does not need sticky sessions, because a call is resent
// until it reaches the replica that owns the hold. The caller ends the hold with an OPTIONS request, which must reach
// the middleware. Install the middleware ahead of routing, CORS and authentication, and allow OPTIONS in your API
// gateway.
//
// # Retries, deadlocks and errors
//
// Two transactions can deadlock across two databases without either database noticing. A transaction therefore waits
// only a few seconds for a lock. If the wait times out, the transaction is rolled back and returns [ErrConflict].
//
// With [WithMaxRetries], the function is retried instead. Each execution is called a run. A retry repeats side
// effects, so first move them to [AfterCommit] and [AfterRollback].
// Callbacks are best-effort. For a message that must not be lost, see docs/guides/job-queues.md.
//
// If a call returns a status of 400 or higher, only that call is rolled back, and the transaction can still commit.
// The exception is a 4xx status from a handler that has committed a write; see [Route.DiscardDeclinedWrites].
// Check the status, and return an error if the transaction needs that work.
//
// A run times out after 10 s by default; see [WithTimeout]. It holds its locks until it ends, so do slow work before or
// after the transaction.
//
// After [ErrUnknownOutcome], the transaction may have committed. Look up the outcome with [Client.Get]. If you passed
// an idempotency key to [WithID], you can also call Transaction again with the same key.
//
// To see why a transaction rolled back, search for its name in the console or in 'concordat tx list'; see [WithName].
//
// # Local transactions
//
// Your code can still call BeginTx, Commit and Rollback. Inside a run, such a local transaction becomes a savepoint,
// because its work must stay open until the global commit. Rollback works as before. So does SET LOCAL, because the
// library recognizes it in the SQL text and reverts the setting when the local transaction ends. However, the library
// cannot see the SQL inside your PostgreSQL functions. If a function changes a setting, declare that setting and its
// scope as shown in docs/guides/postgres.md.
//
// All local transactions in a request share one connection. While one of them has uncommitted writes, statements
// outside that local transaction are handled as follows:
//
//   - A write on another goroutine waits for the local transaction to end. If the run's lock wait expires first, the
//     write fails with [ErrConflict].
//   - A query on another goroutine also waits. If the lock wait expires, the query runs anyway and sees the uncommitted
//     writes.
//   - A query on the same goroutine runs immediately and sees the uncommitted writes.
//
// In PostgreSQL, each write outside a local transaction also gets a savepoint, so that an error in it does not abort
// the request's database transaction. Too many savepoints slow down other sessions, so the library logs a warning when
// the count reaches 64. If you write in a loop, wrap the loop in one local transaction.
//
// Savepoints cannot emulate everything. These operations fail the run with [ErrRollbackOnly] and an explanation:
//
//   - Writing in a local transaction, leaving it open, and then writing outside it on the same goroutine. This applies
//     whether the second write uses db.ExecContext or another local transaction.
//   - Risking a lost update at an isolation level that forbids it. This happens when local transaction A reads, local
//     transaction B writes, and then A writes.
//   - Rolling back writes that another local transaction may have read.
//   - Calling a service inside a local transaction and then rolling that transaction back, if the service wrote data.
//     The service's writes would still commit.
//   - Requesting a stricter isolation level after the first statement (see [Route] and [WithIsolation]).
//   - In MariaDB and MySQL at REPEATABLE READ, most requests that have a local transaction and other work, because one
//     snapshot cannot serve both. Declaring an isolation level lifts this restriction.
//   - Using GET_LOCK, NOTIFY, or a pg_advisory_lock that the request does not release.
//
// # Tenants
//
// A request acquires one connection per pool, using the context of its first statement. A connector or driver hook that
// selects a database or tenant from the context therefore runs only once per request, or once per hold. Declare such a
// hook with [TenantFrom], so that the run fails if a later statement's context names a different tenant. The library
// cannot detect these hooks on its own, so without the declaration, that statement would run as the first tenant. To
// use several tenants, select each with SET LOCAL instead.
//
// # Unit tests
//
// [NewTestClient] needs no cluster, and works with your test database or a mock. With ForceRetry, a function that allows
// retries runs twice, to expose side effects that a retry would repeat. Call NewTestClient before you wrap a SQLite pool
// or create a service without a signing key, because the library allows these only in tests:
//
//	client := concordat.NewTestClient(concordat.TestConfig{ForceRetry: true})
//	if _, err := client.Transaction(ctx, shop.Checkout, concordat.WithMaxRetries(1)); err != nil || len(mailer.Sent) != 1 {
//		t.Errorf("got %v and %d mails", err, len(mailer.Sent))
//	}
//
// # Tracing
//
// With the concordatotel module, a single OpenTelemetry trace covers the caller, its services and the cluster:
//
//	tracer := concordatotel.Tracer(otel.GetTracerProvider())
//	client, err := concordat.NewClient(concordat.Config{Tracer: tracer})
//	service, err := concordat.NewService(concordat.ServiceConfig{Name: "stock", Routes: routes, Tracer: tracer})
//
// # Graceful shutdown
//
// A service keeps holds and callbacks in memory. Stop it in this order:
//
//	service.Drain(ctx)              // refuses new holds, and waits for open ones to end
//	server.Shutdown(ctx)
//	concordat.WaitForCallbacks(ctx) // polls the database, so it must precede db.Close
//	db.Close()
//
// # Frameworks
//
// The library requires Go 1.27 or newer. The following frameworks are tested:
//
//	framework            version  what to add
//	net/http                      Service.Middleware, Transport
//	gin                  1.13     Service.Middleware, the module concordatgin
//	Echo                 4.16     Service.Middleware, the module concordatecho
//	Echo                 5.5      Service.Middleware, the module concordatecho5
//	connect-go           1.21     Service.Middleware, Transport; unary calls
//	grpc-go              1.86     the module concordatgrpc; unary calls
//	GORM                 1.31     WrapDB
//	sqlc                          WrapDB, or the module concordatpgx
//	pgx                  5.12     WrapDB, or the module concordatpgx for pgxpool
//	lib/pq               1.12     WrapDB
//	go-sql-driver/mysql  1.10     WrapDB
//	OpenTelemetry        1.45     the module concordatotel
//
// The adapter modules are in subdirectories of this module; add them to go.mod as shown in "Getting started". With gin
// or Echo, you must install the adapter's ReportErrors middleware so that the library can see handler errors. Without
// it, no transactional request can commit. With gin, pass c.Request.Context() rather than c to statements. Fiber is not
// supported.
//
// To support another framework, write an adapter with [github.com/concordat-tx/concordat/sdk/go/adapter].
//
// # Heuristics
//
// The library does not patch other packages. Where Go offers no suitable API, it relies on these heuristics:
//
//   - It identifies a goroutine by the id in the first line of its stack trace. The id is used to match callbacks to
//     local transactions, and to keep a goroutine from waiting for its own local transaction.
//   - It remembers which goroutine is running each handler. If that goroutine calls a service or uses a [Lenient] pool
//     without the request's context, the library can then report the mistake.
//   - A [Lenient] pool identifies a call site by the stack frames that belong to the main module.
//   - To detect that the ReportErrors middleware is missing, the library searches the call stack for gin and Echo, and
//     refuses to commit if it finds either without its adapter. It also recognizes Echo's response type by its methods,
//     but only to choose which error to report.
//   - The gin adapter recognizes gin's recovery middleware by name. If that middleware is installed after ReportErrors,
//     it would hide panics from the adapter, so transactional requests cannot commit.
//   - A service may write data and then respond with a redirect. If the HTTP client rejects the redirect, the
//     application sees an error, so those writes must not commit. To detect the rejection, the library searches the
//     call stack for http.Client.Do when the redirect's body is closed.
//   - The library assumes that pgx and lib/pq errors expose a SQLSTATE, and tests other drivers by provoking one
//     harmless error.
//   - Without [WithName], a transaction is named after its function. The name is used only in reports and to break
//     deadlocks sooner: after one transaction deadlocks or times out on a lock, those with the same name temporarily
//     get a short lock timeout, if they may be retried.
package concordat

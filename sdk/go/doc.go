// Package concordat makes the work of several services and databases one transaction: all of it commits, or none.
// The application keeps its own pool, driver and ORM. The package needs only the standard library.
//
// # Start
//
// The repository has a tutorial, docs/start/go.md. The module is not published yet.
// Add it to yours from a clone of the repository:
//
//	go mod edit -replace github.com/concordat-tx/concordat/sdk/go=CLONE/sdk/go
//	go mod edit -require github.com/concordat-tx/concordat/sdk/go@v0.0.0
//
// This command runs a cluster and an agent for each database, and prints the variables that callers and services read:
//
//	concordat dev --postgres orders=postgres://localhost/orders --mysql stock='root@/stock'
//
// # A service
//
// A service wraps its pool with [WrapDB], and its router with [Middleware]. It shares a key with its callers, in
// CONCORDAT_SIGNING_KEYS, and joins only transactions that are signed with it. It needs no port, certificate or
// registration, and never talks to the cluster. [NewService] has options for all routes or for some.
//
//	db = concordat.WrapDB(db, concordat.Strict())
//	http.ListenAndServe(":8080", concordat.Middleware(mux))
//
// The handlers stay as they are, as long as they pass the request's context to every statement: db.ExecContext(ctx, …),
// GORM's db.WithContext(ctx), sqlc's queries. A statement without that context would commit alone, so a [Strict] pool
// refuses it. With another pool, the mistake is noticed only afterwards, and only if all statements of a request make it.
//
// If the handler answers with a status below 400, its work is prepared and waits for the caller. Otherwise it is
// rolled back. A request that is not part of a transaction works as before.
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
// # What to know
//
// The function may run several times. One execution is a run. No database sees a deadlock across two databases, so a run
// waits only about a second for a lock, and is then rolled back and retried. Send mail and messages in [AfterCommit], or
// see [WithMaxRetries].
//
// A run has one branch in each database. A second call that writes to or reads from a database in which the run has
// written could not see that work, and fails with [ErrSecondCall]. Merge such calls, or declare them [Independent].
//
// A failed call leaves nothing, and the run may go on without it. So check the status, and return an error if the
// transaction needs that work.
//
// A run has 10 s; see [WithTimeout]. Locks are held until it ends, so keep slow work outside.
//
// After [ErrUnknownOutcome] the transaction may have committed. Ask [Client.Get], or use [WithID] and call again.
//
// # Local transactions
//
// In a run, the application's own transactions are savepoints on one connection. Each keeps its own rollback and its own
// SET LOCAL. Writers in different goroutines run one after the other, and a reader may run beside a writer, whose
// uncommitted writes it then sees. What a savepoint cannot do fails the run with [ErrRollbackOnly] and advice:
//
//   - a write through the pool or a second transaction, while the same goroutine has written in an open one;
//   - overlap that could lose an update, or that has read a write which is then rolled back;
//   - the rollback of a transaction that was open during a call, if that call has written;
//   - a stricter isolation level after the first statement (see [Route] and [WithIsolation]);
//   - a session lock, or NOTIFY.
//
// A request takes one connection from each pool, with the context of its first statement. So a connector or driver hook
// that chooses a database or tenant from the context is asked once. If a value that it has read changes within the
// request, the run fails.
//
// # Frameworks
//
// The library needs Go 1.23. It is tested with net/http, gin 1.12, Echo 4.16, connect-go 1.21, GORM 1.31, sqlc, pgx 5.12,
// lib/pq 1.12 and go-sql-driver/mysql 1.10. The modules concordatpgx and concordatgrpc, in the directories of these names,
// add pgx pools and gRPC. An adapter for anything else needs only [Service.Join], [Call] and [InTransaction].
//
// With Echo, an error that the handler returns rolls its work back:
//
//	e.Use(echo.WrapMiddleware(concordat.Middleware))
//
// The unary calls of connect-go take part in all three of its protocols:
//
//	path, handler := shopconnect.NewOrdersHandler(orders)
//	mux.Handle(path, concordat.Middleware(handler))
//	client := shopconnect.NewOrdersClient(&http.Client{Transport: concordat.Transport(nil)}, url)
//
// With gin, put the middleware around the engine, and pass c.Request.Context() to statements, not c.
//
// If a handler writes a successful status and fails afterwards, gin and Echo keep that status. The work then commits, as
// it does without a transaction. To roll it back, call [SetRollbackOnly] where the framework reports the failure:
//
//	router.Use(gin.CustomRecovery(func(c *gin.Context, _ any) {
//		if c.Writer.Written() {
//			concordat.SetRollbackOnly(c.Request.Context())
//		}
//		c.AbortWithStatus(http.StatusInternalServerError)
//	}))
//
// # Tests
//
// [NewTestClient] runs transactions without a cluster, and can force a retry.
package concordat

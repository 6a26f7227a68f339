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
// This command runs a cluster and an agent for each database, and prints the variables that [NewClient] reads:
//
//	concordat dev --postgres orders=postgres://localhost/orders --mysql stock='root@/stock'
//
// # A service
//
// A service wraps its pool with [WrapDB], and its router with [Middleware]. It needs no port, certificate or
// registration, and never talks to the cluster.
//
//	db = concordat.WrapDB(db)
//	http.ListenAndServe(":8080", concordat.Middleware(mux))
//
// The handlers stay as they are, as long as they pass the request's context to every statement: db.ExecContext(ctx, …),
// GORM's db.WithContext(ctx), sqlc's queries. With gin, pass c.Request.Context(), not c, and see [Middleware] for its
// recovery. A statement without that context commits alone; [Require] and [Strict] turn this mistake into an error.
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
// The function may run several times. One execution is a run. No database sees a deadlock across two databases, so
// most lock waits are short, and a run that loses one is rolled back and repeated. Send mail and messages in
// [AfterCommit].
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
// The modules concordatpgx and concordatgrpc, in the directories of these names, add pgx pools and gRPC.
package concordat

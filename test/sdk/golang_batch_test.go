package sdk

import (
	"context"

	"github.com/jackc/pgx/v5"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// pgxBatchCases show why the Go library does not send its SQL in a batch with the application's statement. If one of them
// fails with a new release of pgx, that decision may be outdated.
var pgxBatchCases = []Case{
	{Name: "Go/a batch of pgx would hide a statement from its tracer", Layer: ProtocolRule, On: []Engine{Postgres}, Run: func(c *C) {
		var traced countingTracer
		conn := connectPgx(c, &traced)
		c.Must(sendBatch(c, conn, "BEGIN", "SELECT 1"))
		c.Check(traced == 0, "the tracer has seen %d statements of the batch", traced)

		_, err := conn.Exec(c.Context(), "ROLLBACK")
		c.Check(err == nil && traced == 1, "got %v and %d traced statements, want the one outside the batch", err, traced)
	}},
	{Name: "Go/a batch of pgx would parse a statement before its savepoint", Layer: ProtocolRule, On: []Engine{Postgres}, Run: func(c *C) {
		conn := connectPgx(c, nil)
		c.Must(sendBatch(c, conn, "BEGIN", "SAVEPOINT previous"))
		err := sendBatch(c, conn, "RELEASE SAVEPOINT previous", "SAVEPOINT own", "SELECT * FROM nowhere")
		c.Check(err != nil, "the statement has succeeded")

		_, err = conn.Exec(c.Context(), "ROLLBACK TO SAVEPOINT own")
		c.Check(err != nil, "the statement has failed inside its own savepoint")
		_, err = conn.Exec(c.Context(), "ROLLBACK TO SAVEPOINT previous")
		c.Must(err)
	}},
}

type countingTracer int

func (n *countingTracer) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	*n++
	return ctx
}

func (*countingTracer) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

func connectPgx(c *C, tracer pgx.QueryTracer) *pgx.Conn {
	config, err := pgx.ParseConfig(c.A.DSN)
	c.Must(err)
	config.Tracer = tracer
	conn, err := pgx.ConnectConfig(c.Context(), config)
	c.Must(err)
	c.Cleanup(func() { _ = conn.Close(context.Background()) })
	return conn
}

func sendBatch(c *C, conn *pgx.Conn, statements ...string) error {
	var batch pgx.Batch
	for _, sql := range statements {
		batch.Queue(sql)
	}
	return conn.SendBatch(c.Context(), &batch).Close()
}

package myschema

import (
	"cmp"
	"context"

	"github.com/concordat-tx/concordat/participant/schema"
)

var defaultLevel = schema.Finding{
	Category: schema.Refused, Subject: "default isolation level", Page: schema.Manual("guides/mysql.md#declaring-an-isolation-level"),
	Consequence: "it is REPEATABLE READ, so a request that writes, and then reads in another local transaction, can fail with isolation-not-declared",
	Fix:         "run 'concordat survey' with tests on such a server, and declare a level for the routes that it names. Connections that choose READ COMMITTED need nothing",
}

// checkDefaultLevel is only for 'concordat database check'. The remedy lies in the application, so setup and doctor would
// repeat the finding for ever.
func (c checker) checkDefaultLevel(ctx context.Context, f *schema.Findings) error {
	variables, err := pairs(ctx, c.db, "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')")
	if err == nil {
		level := cmp.Or(variables["transaction_isolation"], variables["tx_isolation"])
		f.Check(level != "REPEATABLE-READ", level, defaultLevel)
	}
	return err
}

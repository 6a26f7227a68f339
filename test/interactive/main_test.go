// Package interactive tests interactive transactions from the caller's side, with real nodes and stores.
//
//	make interactive              all or nothing: ten minutes of faults
//	go test . -prove -run Seeded  the checker must find seeded bugs
package interactive

import (
	"context"
	"flag"
	"log"
	"os"
	"os/signal"
	"syscall"
	"testing"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/test/cluster"
)

var (
	duration = flag.Duration("duration", 0, "how long TestAllOrNothing injects faults; 0 skips it")
	kills    = flag.Bool("kills", true, "TestAllOrNothing also kills processes")
	prove    = flag.Bool("prove", false, "run TestSeededBugs")
)

// serviceRole is the first argument with which the test binary runs as a service.
const serviceRole = "service"

func TestMain(m *testing.M) {
	if len(os.Args) < 2 || os.Args[1] != serviceRole {
		os.Exit(cluster.Main(m, cluster.Build()))
	}
	local.ExitWithParent()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := runService(ctx, os.Args[2:]); err != nil {
		log.Fatal(err)
	}
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

package console

import (
	"net/url"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A name that was cut says so, and is found by its whole text.
func TestLongNames(t *testing.T) {
	t.Parallel()
	f := start(t, localcluster.Config{Nodes: 1})
	p := f.openUI()
	for _, c := range []struct {
		id, whole, sent, shown string
		isLogged               bool
	}{
		{"cut-by-library", strings.Repeat("я", 120), strings.Repeat("я", 100), "…" + strings.Repeat("я", 99), false},
		{"cut-by-node", strings.Repeat("b", 500), strings.Repeat("b", 500), "…" + strings.Repeat("b", 99), true},
		{"not-cut", strings.Repeat("ю", 99), strings.Repeat("ю", 99), strings.Repeat("ю", 99), true},
	} {
		if c.isLogged {
			f.submitAs(c.id, &pb.Report{Name: c.sent}, put("seats", "a"))
		} else {
			f.reportRollback(c.id, &pb.Report{Name: c.sent, Failure: pb.Report_DEADLOCK})
		}
		for _, name := range []string{c.whole, c.shown} {
			if output := f.command("tx", "list", "--name", name); !strings.Contains(output, c.id) || !strings.Contains(output, " "+c.shown+" ") {
				t.Fatalf("%s: tx list --name %s prints\n%s", c.id, name, output)
			}
			logged, err := f.Client.List(t.Context(), &pb.ListRequest{Name: name})
			if must(t, err); c.isLogged && len(logged.GetTransactions()) != 1 {
				t.Errorf("%s: the log has %v for %s", c.id, logged, name)
			}
			p.visit("members")
			eval[string](p, `location.hash = %q`, "#/search?text="+url.QueryEscape(name))
			p.shows("named "+c.shown, c.id)
		}
	}
}

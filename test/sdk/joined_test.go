package sdk

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// joinsWithFewLines checks that an existing service takes part after at most 10 changed lines, and without a
// certificate, another port or any knowledge of the cluster.
func joinsWithFewLines(t *testing.T, in installation, engines []Engine) {
	diff, _ := exec.Command("diff", "apps/accounts/plain/main.go", "apps/accounts/joined/main.go").Output()
	changed := len(regexp.MustCompile(`(?m)^[<>]`).FindAll(diff, -1))
	if t.Logf("%d lines are removed or added:\n%s", changed, diff); changed == 0 || changed > 10 {
		t.Error("want 1 to 10")
	}
	program := cluster.Program("joined")
	must(t, GoBuild("test/sdk", "./apps/accounts/joined", program))
	for _, engine := range engines {
		t.Run(string(engine), func(t *testing.T) {
			target := in.target(t, "go", "sql+http", engine)
			b := target.Pools.B
			address := fmt.Sprint("127.0.0.1:", FreePort(t))
			env := []string{"CONCORDAT_CREDENTIALS=" + filepath.Join(t.TempDir(), "none"), KeysSetting, "LISTEN=" + address, "GIN_MODE=release", "DRIVER=mysql", "DSN=" + target.B.DSN}
			if engine.IsPostgres() {
				env = append(env, "DRIVER=pgx", fmt.Sprintf("DSN=postgres://%s:%s@%s:%d/%s?default_query_exec_mode=exec", b.User, b.Password, b.Host, b.Port, b.Database))
			}
			service := NewProcess(t, "joined", []string{program}, env, false)
			must(t, service.Start())
			AwaitListener(t, service, address)
			target.Run(t, Case{Run: func(c *C) {
				x := c.Row("a")
				y := c.AbsentRow("b")
				alone := c.AbsentRow("b")
				open := func(r *Row) Step { return Call(fmt.Sprintf("http://%s/accounts/%d", address, r.ID)) }
				c.Transaction(x.Add(-5), open(y), Fail(500)).Fails("other", "failed on purpose").Yields("5")
				y.Is(Absent)
				c.Transaction(x.Add(-5), open(y)).OK("5")
				x.Is(95)
				y.Is(5)
				c.Script(open(alone)).OK("5")
				alone.Is(5)
			}}, false)
		})
	}
}

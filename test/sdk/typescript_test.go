package sdk

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var benchTypeScript = flag.Bool("typescript-overhead", false, "measure what the TypeScript library costs a request without a transaction")

func TestTypeScriptOverhead(t *testing.T) {
	if !*benchTypeScript {
		t.Skip("run 'make bench PARTS=overhead'")
	}
	database := StartServer(t, Postgres).NewDatabase(t, "bench")
	Start(t, localcluster.Config{Nodes: 1}, database)
	pool := database.Pool(1)
	bench := exec.Command("node", filepath.Join(Root(), "sdk", "typescript", "build", "bench.js"))
	bench.Env = append(os.Environ(), "PGHOST="+pool.Host, fmt.Sprint("PGPORT=", pool.Port), "PGUSER="+pool.User, "PGPASSWORD="+pool.Password, "PGDATABASE="+pool.Database)
	bench.Stdout = os.Stdout
	bench.Stderr = os.Stderr
	must(t, bench.Run())
}

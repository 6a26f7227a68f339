package sdk

import (
	"flag"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var pythonOverhead = flag.Bool("python-overhead", false, "measure what the Python library costs a request without a transaction")

func TestPythonOverhead(t *testing.T) {
	if !*pythonOverhead {
		t.Skip("run make bench PARTS=overhead")
	}
	command, err := BuildApp("python")
	must(t, err)
	p := StartServer(t, Postgres).NewDatabase(t).Pool(1)
	url := fmt.Sprintf("postgresql://%s:%s@%s:%d/%s", p.User, p.Password, p.Host, p.Port, p.Database)
	last := len(command) - 1
	args := append(slices.Clone(command[1:last]), filepath.Join(filepath.Dir(command[last]), "overhead.py"), url)
	out, err := exec.CommandContext(t.Context(), command[0], args...).CombinedOutput()
	t.Logf("%s", out)
	must(t, err)
}

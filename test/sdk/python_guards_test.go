package sdk

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var pythonGuardCases = []Case{
	guardCase("handed-over work may only read, and other work is unaffected", "test_handover.py"),
	guardCase("a driver's own connection cannot write in a run", "test_drivers.py"),
	guardCase("a check under a mutex sees the previous request's write through each ORM and driver", "test_mutex.py"),
}

// guardCase runs a file of apps/python/guards with pytest. Those tests are about threads, imports and classes, which
// the steps of a script cannot express.
func guardCase(name, file string) Case {
	return Case{Name: "Python/guards: " + name, Layer: DatabaseRule, On: []Engine{Postgres, MySQL, MariaDB}, Run: func(c *C) {
		table := Unique("entries")
		function := "CREATE FUNCTION add_%[1]s() RETURNS int DETERMINISTIC BEGIN INSERT INTO %[1]s VALUES (1); RETURN 1; END"
		if c.Engine == Postgres {
			function = "CREATE FUNCTION add_%[1]s() RETURNS int LANGUAGE sql AS 'INSERT INTO %[1]s VALUES (1) RETURNING n'"
		}
		c.A.Define(c, "CREATE TABLE "+table+" (n int)", fmt.Sprintf(function, table))

		command, env := AppCommand(c, c.Language, c.Variant, c.Pools, 0, append(c.System.AppSettings(), "TABLE="+table))
		last := len(command) - 1
		args := append(slices.Clone(command[1:last]), "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", file)
		pytest := exec.CommandContext(c.Ctx, command[0], args...)
		pytest.Dir = filepath.Join(filepath.Dir(command[last]), "guards")
		pytest.Env = append(os.Environ(), env...)

		output, err := pytest.CombinedOutput()
		c.Logf("%s", output)
		c.Must(err)
	}}
}

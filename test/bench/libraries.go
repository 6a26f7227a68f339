package main

import (
	"context"
	"database/sql"
	"os"
	"path/filepath"

	"github.com/concordat-tx/concordat/test/support/skip"
)

const withGo, withPython, withTypeScript = "Concordat, Go", "Concordat, Python", "Concordat, TypeScript"

// libraryCost measures CPU-bound transfers through the libraries for Go, Python and TypeScript.
func libraryCost(ctx context.Context, b *bench) {
	db := b.postgres()
	c, dsns := b.newTestbed("libraries").startLedgers(ctx, db)
	apps := c.startLibraries(ctx, db.processes, dsns, b.openPools(db, dsns), usualCallers)

	var rows []row
	for _, a := range apps {
		s := a.running(transfer, accounts)
		if a.name == withTypeScript {
			b.warmUp(ctx, s, usualCallers, 16*b.Duration) // Node compiles the code that is hot
		}
		rows = append(rows, row{s, usualCallers, true})
	}
	b.measureRows(ctx, rows...)
	auditTransfers(ctx, apps...)
}

// startLibraries starts the applications in Go, Python and TypeScript, with the libraries of the tree that is measured.
func (c *cluster) startLibraries(ctx context.Context, databases func() []int, dsns [2]string, pools [2]*sql.DB, callers int) []*application {
	root := repository(ctx)
	python := filepath.Join(root, "sdk/python/.venv/bin/python")
	c.bed.noteProgram(must(output(ctx, root, python, "--version")))
	c.bed.noteProgram("Node.js " + must(output(ctx, root, "node", "--print", "process.versions.node")))

	start := func(name string, command ...string) *application {
		return c.bed.startApplication(ctx, c.system(name, databases), pools, callers, append(command, dsns[:]...), c.environment())
	}
	return []*application{
		start(withGo, must(os.Executable()), transferRole),
		start(withPython, "env", "PYTHONDONTWRITEBYTECODE=1", "PYTHONPATH="+filepath.Join(c.bed.Source, "sdk/python/src"),
			python, filepath.Join(root, "test/bench/python/transfer.py")),
		start(withTypeScript, "node", filepath.Join(root, "test/bench/typescript/transfer.mjs"), filepath.Join(c.bed.Source, "sdk/typescript")),
	}
}

// buildPython installs the frameworks that this tree pins. A base uses them too.
func buildPython(ctx context.Context, _ string) {
	check(skip.NeedsProgram("python3", "python3-venv"))
	must(output(ctx, repository(ctx), "make", "-C", "sdk/python", ".venv/installed"))
}

// buildTypeScript compiles the library of a tree, with the packages that this tree pins.
func buildTypeScript(ctx context.Context, source string) {
	check(skip.NeedsProgram("node", "nodejs"))
	root := repository(ctx)
	library := filepath.Join(source, "sdk/typescript")
	must(output(ctx, root, "make", "-C", "sdk/typescript"))
	if source != root {
		must(output(ctx, library, "ln", "-sfn", filepath.Join(root, "sdk/typescript/node_modules"), "node_modules"))
		must(output(ctx, library, "npm", "run", "build"))
	}
}

package harness

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
)

func init() {
	everywhere := []Engine{Postgres, MySQL, MariaDB}
	Languages["typescript"] = Language{
		Build: buildTypeScript,
		Variants: []Variant{
			{Name: "drizzle+express", Main: true, On: everywhere},
			{Name: "typeorm+fastify", Main: true, On: []Engine{Postgres}},
			{Name: "prisma+fastify", Main: true, On: []Engine{Postgres}},
			{Name: "prisma8+express", Main: true, On: []Engine{Postgres}},
			{Name: "promises+fastify", On: []Engine{Postgres, MySQL, MariaDB, Pgbouncer}},
			{Name: "callbacks+express", On: []Engine{Postgres, MySQL, MariaDB}},
			{Name: "knex+express", On: []Engine{Postgres, MySQL, MariaDB}},
			{Name: "typeorm+express", On: []Engine{MySQL, MariaDB}},
			{Name: "sequelize+express", On: []Engine{Postgres, MySQL, MariaDB}},
		},
	}
}

// buildTypeScript installs the library's tarball into an empty project, and compiles the application against it.
// The frameworks are links to those that the library's lock file pins.
func buildTypeScript(dir string) ([]string, error) {
	library := filepath.Join(Root(), "sdk", "typescript")
	modules := filepath.Join(library, "node_modules")
	if err := os.CopyFS(dir, os.DirFS(filepath.Join(Root(), "test", "sdk", "apps", "typescript"))); err != nil {
		return nil, err
	}
	if err := Command(library, "make", "concordat.tgz"); err != nil {
		return nil, err
	}
	if err := Command(dir, "npm", "install", "--offline", "--no-audit", filepath.Join(library, "concordat.tgz")); err != nil {
		return nil, err
	}
	frameworks := []string{"@opentelemetry", "@prisma", "@types", "axios", "drizzle-orm", "express", "fastify", "knex", "mysql2", "pg", "pg-boss", "sequelize", "typeorm"}
	queues := []string{"async", "async-lock", "bottleneck", "dataloader", "fastq", "p-queue-8"}
	for _, name := range append(frameworks, queues...) {
		if err := os.Symlink(filepath.Join(modules, name), filepath.Join(dir, "node_modules", name)); err != nil {
			return nil, err
		}
	}
	// Without these variables, Prisma would download an engine that only migrations need, and report its use.
	prisma := filepath.Join(modules, ".bin", "prisma")
	if err := Command(dir, "env", "PRISMA_SCHEMA_ENGINE_BINARY=/bin/false", "CHECKPOINT_DISABLE=1", prisma, "generate"); err != nil {
		return nil, err
	}
	node, err := exec.LookPath("node")
	return []string{node, filepath.Join(dir, "main.js")}, cmp.Or(err, Command(dir, filepath.Join(modules, ".bin", "tsc")))
}

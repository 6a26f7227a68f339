package dev

import (
	"testing"

	"github.com/concordat-tx/concordat/participant/schema/myschema"
)

func TestDefaultPassword(t *testing.T) {
	const password = "p@ss:/word"
	for dsn, want := range map[string]string{
		"root@tcp(db:3306)/bank":       password,
		"ann@example@unix(/sock)/bank": password,
		"root:own@tcp(db:3306)/bank":   "own",
		"root:@tcp(db:3306)/bank":      "",
	} {
		cfg, err := myschema.ParseDSN(withDefaultPassword(dsn, password), nil)
		if err != nil || cfg.Passwd != want {
			t.Errorf("%s: got %+v, %v; want the password %q", dsn, cfg, err, want)
		}
	}
}

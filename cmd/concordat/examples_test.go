package main

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/agentspec"
	"github.com/concordat-tx/concordat/internal/dsn"
)

// The tests that run these examples replace their hosts with a loopback address, which needs no choice about TLS.
func TestExamplesChooseTLS(t *testing.T) {
	t.Setenv("PGSSLMODE", "")
	example := regexp.MustCompile(`(?:postgres: |mysql: |dsn:? |CONCORDAT_\w*DSN[=:] ?)'?(\S*@[^\s']+)`)
	password := regexp.MustCompile(`\$[({].*?[)}]`)

	found := 0
	for _, pattern := range []string{"*.go", "../../docs/*/*.md", "../../deploy/*/*.yaml"} {
		files, _ := filepath.Glob(pattern)
		for _, file := range files {
			content, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			if isTest, _ := filepath.Match("*_test.go", file); isTest {
				continue
			}
			for _, match := range example.FindAllStringSubmatch(password.ReplaceAllString(string(content), "secret"), -1) {
				found++
				spec := agentspec.Spec{MySQL: match[1]}
				if dsn.IsPostgres(match[1]) {
					spec = agentspec.Spec{Postgres: match[1]}
				}
				if errors.Is(spec.CheckDSN(), dsn.ErrNoTLSChoice) {
					t.Errorf("%s: %s makes no choice about TLS", file, match[1])
				}
			}
		}
	}
	if found < 20 {
		t.Errorf("found only %d examples", found)
	}
}

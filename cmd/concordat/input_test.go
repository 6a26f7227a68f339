package main

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
)

func TestEveryListIsTrimmed(t *testing.T) {
	for text, want := range map[string][]string{
		"a b, c":      {"a b", "c"},
		" a ,,b,\r\n": {"a", "b"},
		"a\nb":        {"a", "b"},
		`"a,b"`:       {"a,b"},
		" ":           {""}, // as an empty list, it would make 'participants remove --endpoint' remove the participant
	} {
		lists := 0
		for _, cmd := range config.EveryCommand(newRootCommand(quietApp())) {
			cmd.Flags().VisitAll(func(f *pflag.Flag) {
				if f.Value.Type() != "stringSlice" {
					return
				}
				lists++
				if err := f.Value.Set(text); err != nil || !slices.Equal(f.Value.(pflag.SliceValue).GetSlice(), want) {
					t.Errorf("%s --%s %q is %s (error: %v)", cmd.CommandPath(), f.Name, text, f.Value, err)
				}
			})
		}
		if lists == 0 {
			t.Fatal("no flag is a list")
		}
	}
}

func TestOnlySecretsKeepWhiteSpaceInAVariable(t *testing.T) {
	for name, want := range map[string]string{"listen": "a", "credentials": "a", "alert-webhook": "a", "http-secret": " a \r\n"} {
		cmd := configured(t, "concordat agent http", map[string]string{config.VariableOf(name): " a \r\n"})
		if got := flagValue(cmd.Flag(name)); got != want {
			t.Errorf("--%s is %q, want %q", name, got, want)
		}
	}
}

func TestAURLWithADriverAndAPasswordIsRefusedOnTheCommandLine(t *testing.T) {
	for _, url := range []string{"mysql+pymysql://u%s@db/shop", " postgresql+psycopg://u%s@db/shop"} {
		check := func(password string) result {
			return run(t, "config", "print", "database", "check", "--dsn", strings.Replace(url, "%s", password, 1))
		}
		check(":hunter2").want(t, exitUsage, "--dsn contains a secret")
		check("").want(t, exitDone)
	}
}

func TestFilesThatWindowsHasSaved(t *testing.T) {
	for _, enc := range []encoding.Encoding{unicode.UTF8BOM, unicode.UTF16(unicode.LittleEndian, unicode.UseBOM)} {
		t.Chdir(t.TempDir())
		save := func(name string, text []byte) []byte {
			saved, err := enc.NewEncoder().Bytes(bytes.ReplaceAll(text, []byte("\n"), []byte("\r\n")))
			if err == nil {
				err = os.WriteFile(name, saved, 0o600)
			}
			if err != nil {
				t.Fatal(err)
			}
			return saved
		}

		run(t, "init", "--dir", "ca", "--nodes", "n1=127.0.0.1").want(t, exitDone)
		files, _ := filepath.Glob("ca/*")
		for _, file := range files {
			if text, err := os.ReadFile(file); err == nil && slices.Contains([]string{".pem", ".key", ".yaml"}, filepath.Ext(file)) {
				save(file, text)
			}
		}
		save("databases.yaml", []byte("shop:\n  mysql: mysql://agent@localhost/shop\n"))
		run(t, "config", "check", "server", "--config", "ca/node-n1.yaml", "--data-dir", "n1", "--databases-file", "databases.yaml").want(t, exitDone)
		run(t, "cert", "issue", "client", "shop", "--credentials", "ca").want(t, exitDone)

		saved := save("request.json", []byte(`{"branches": [{"participant": "a", "payload": "é"}]}`+"\n"))
		for _, name := range []string{"request.json", "-"} {
			req, err := readRequest(name, bytes.NewReader(saved))
			if err != nil || string(req.GetBranches()[0].GetPayload()) != `"é"` {
				t.Errorf("--file %s in %s: got %v (error: %v)", name, enc, req, err)
			}
		}
	}
}

func TestAnEndlessFileIsRefused(t *testing.T) {
	for _, flag := range []string{"--config", "--credentials", "--databases-file"} {
		run(t, "config", "check", "server", "--id", "a", "--data-dir", "d", "--peers", "a=127.0.0.1:1", flag, "/dev/zero").want(t, exitUsage, "must not exceed")
	}
}

package sdk

import (
	"bufio"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// These tests insert the code of a guide's section into a program in testdata/guides.

// TestGeneratedClients runs the guides' code with the output of real generators. The route accepts calls without a
// transaction, so a call that escapes leaves its write behind.
func TestGeneratedClients(t *testing.T) {
	check := func(c *C, dir string, command ...string) {
		x := c.Row("b")
		service := c.Listen(func(request *Message) *Message {
			header := http.Header{"Concordat-Transaction": request.Header.Values("Concordat-Transaction")}
			return c.Forward(&Message{Method: request.Method, Header: header, Body: ScriptBody([]Step{x.Add(1)})})
		})

		c.Must(Command(dir, "env", slices.Concat(c.System.AppSettings(), []string{KeysSetting}, command, []string{service})...))
		x.Is(102)
	}

	runGuideCase(t, "typescript", "drizzle+express", func(c *C) {
		dir := installNodeProgram(c, "clients.mjs", "Generated clients")
		check(c, dir, "OPENAI_API_KEY=unused", "node", "clients.mjs")
	})

	runGuideCase(t, "python", "sqlalchemy-asyncio+fastapi+httpx", func(c *C) {
		restartTimeout := c.SuspendTimeout()
		dir := completeProgram(c, "clients.py", "Generated clients")
		library := filepath.Join(Root(), "sdk/python")
		c.Must(Command(dir, "python3", "-m", "venv", "--without-pip", "venv"))
		c.Must(Command(dir, library+"/.venv/bin/uv", "pip", "install", "--python", "venv", "openapi-python-client==0.29.1", library))
		c.Must(Command(dir, "venv/bin/openapi-python-client", "generate", "--path", "payments.json", "--meta", "none"))
		restartTimeout()

		check(c, dir, "venv/bin/python", "clients.py")
	})
}

// TestShutdownGuide stops a TypeScript service between two calls of a hold. The transaction commits, its callbacks run,
// and the process then exits by itself.
func TestShutdownGuide(t *testing.T) {
	runGuideCase(t, "typescript", "drizzle+express", func(c *C) {
		dir := installNodeProgram(c, "shutdown.mjs", "Workers and shutdown")

		for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGINT} {
			x := c.Row("b")
			var callbacks atomic.Int64
			callback := c.Listen(func(*Message) *Message {
				callbacks.Add(1)
				return &Message{Status: http.StatusOK}
			})

			port := FreePort(c)
			_, env := AppCommand(c, c.Language, c.Variant, c.Pools, port, []string{fmt.Sprint("ROW=", x.ID), "CALLBACK=" + callback})
			service := exec.CommandContext(c.Context(), "node", filepath.Join(dir, "shutdown.mjs"))
			service.Env = append(os.Environ(), env...)
			service.Stderr = os.Stderr
			output, err := service.StdoutPipe()
			c.Must(err)
			lines := bufio.NewScanner(output)
			c.Must(service.Start())
			c.Check(lines.Scan(), "the service has not started")

			charge := Call(fmt.Sprintf("http://127.0.0.1:%d/charges", port))
			stop := c.Then(func() {
				c.Must(service.Process.Signal(signal))
				c.Check(lines.Scan(), "the service does not handle the signal %q", signal)
			})
			c.Holding(charge, stop, charge).OK()
			x.Is(102)

			c.Must(service.Wait())
			c.Check(callbacks.Load() == 2, "%d callbacks have run after the signal %q, want 2", callbacks.Load(), signal)
		}
	})
}

func runGuideCase(t *testing.T, language, variant string, run func(*C)) {
	t.Run(language, func(t *testing.T) {
		if !*all || !slices.Contains(languageNames(), language) || !selected(Postgres) {
			t.Skipf("runs with -all, for %s on PostgreSQL", language)
		}
		install(t, 1, Postgres).target(t, language, variant, Postgres).Run(t, Case{Run: run}, false)
	})
}

func installNodeProgram(c *C, program, heading string) (dir string) {
	defer c.SuspendTimeout()()
	dir = completeProgram(c, program, heading)
	c.Must(Command(dir, "npm", "install", "--prefer-offline", "--no-audit", filepath.Join(Root(), "sdk/typescript/concordat.tgz")))
	return dir
}

// completeProgram copies testdata/guides, and inserts the first code below a heading of the language's guide into program.
func completeProgram(c *C, program, heading string) (dir string) {
	guide, err := os.ReadFile(filepath.Join(Root(), "docs/guides", c.Language+".md"))
	c.Must(err)
	code := regexp.MustCompile("(?s)\n## " + heading + "\n.*?```[a-z]+\n(.*?)```").FindSubmatch(guide)
	if code == nil {
		c.Fatalf("the guide has no code below %q", heading)
	}

	dir = c.TempDir()
	c.Must(os.CopyFS(dir, os.DirFS("testdata/guides")))
	path := filepath.Join(dir, program)
	template, err := os.ReadFile(path)
	c.Must(err)
	c.Must(os.WriteFile(path, []byte(strings.Replace(string(template), "FROM_THE_GUIDE", string(code[1]), 1)), 0o600))
	return dir
}

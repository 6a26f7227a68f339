package sdk

import (
	"bytes"
	"fmt"
	"mime/multipart"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/document"
)

// TestNextJS runs the files that the guide shows for Next.js, in a production build.
func TestNextJS(t *testing.T) {
	if !*all || !slices.Contains(languageNames(), "typescript") || !selected(MariaDB) {
		t.Skip("runs with -all, for TypeScript on MariaDB")
	}

	install(t, 1, MariaDB).target(t, "typescript", "drizzle+express", MariaDB).Run(t, Case{Run: func(c *C) {
		orders := c.Row("b")
		next := startNextJS(c, orders)
		cached := func() string { return string(c.PostTo(next, "/api/count", nil).OK().Body) }
		order := Call(next.URL + "/api/orders")
		c.Check(cached() == "100", "the cache does not start with the row's value")

		c.Transaction(order, Fail(500)).Fails("other", "failed on purpose")
		orders.Becomes(100)

		// A reader before the commit would put the old value back, if it had been evicted too early.
		c.Transaction(order, c.Then(func() { cached() })).OK()
		orders.Is(101)
		c.Eventually("the old value is evicted", func() bool { return cached() == "101" })

		c.Check(submitForm(c, next) == "/done", "the Server Action has not redirected")
		orders.Is(102)
		c.Check(cached() == "101", "the count is not cached, so the test has not shown an eviction")

		c.Transaction(Call(next.URL + "/api/late")).OK()
		orders.Is(103)
		c.Eventually("a later callback evicts too", func() bool { return cached() == "103" })
	}}, false)
}

func startNextJS(c *C, orders *Row) *App {
	defer c.SuspendTimeout()()
	dir := c.TempDir()
	port := FreePort(c)
	c.Must(os.CopyFS(dir, os.DirFS("testdata/nextjs")))
	c.Must(os.Mkdir(filepath.Join(dir, "app/api/orders"), 0o755))
	changes := []string{"listen(3000)", fmt.Sprintf(`listen(%d, "127.0.0.1")`, port), `routes: { `, `routes: { "POST /api/late": { incoming: "require" }, `}
	for _, file := range document.Blocks(c, Root(), changes, "docs/guides/typescript.md: Next.js") {
		c.Must(Command(dir, "sh", "-c", file.Commands))
	}

	_, env := AppCommand(c, c.Language, c.Variant, c.Pools, port, append(c.System.AppSettings(), "NODE_ENV=production", "NEXT_TELEMETRY_DISABLED=1", fmt.Sprint("ROW=", orders.ID)))
	c.Must(Command(dir, "npm", "install", "--prefer-offline", "--no-audit", filepath.Join(Root(), "sdk/typescript/concordat.tgz")))

	// A build, as in a Dockerfile, has no cluster and no credentials.
	buildEnv := slices.DeleteFunc(slices.Clone(env), func(variable string) bool { return strings.HasPrefix(variable, "CONCORDAT_") })
	c.Must(Command(dir, "env", slices.Concat(buildEnv, []string{"node_modules/.bin/next", "build"})...))

	address := fmt.Sprint("127.0.0.1:", port)
	server := NewProcess(c, "nextjs", []string{"sh", "-c", `cd "$0" && exec node server.mjs`, dir}, env, false)
	c.Must(server.Start())
	AwaitListener(c, server, address)
	return &App{Process: server, URL: "http://" + address}
}

// submitForm calls the Server Action of the home page, as a browser without JavaScript does.
func submitForm(c *C, next *App) (redirect string) {
	page, err := Send(c.Context(), PlainClient, next.URL, &Message{Method: "GET", Path: "/"})
	c.Must(err)

	var body bytes.Buffer
	form := multipart.NewWriter(&body)
	c.Must(form.WriteField(string(regexp.MustCompile(`\$ACTION_ID_\w+`).Find(page.Body)), ""))
	c.Must(form.Close())

	response, err := PlainClient.Post(next.URL, form.FormDataContentType(), &body)
	c.Must(err)
	defer response.Body.Close()
	return response.Header.Get("Location")
}

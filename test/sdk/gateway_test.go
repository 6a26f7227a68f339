package sdk

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// gatewayCases are about whatever could copy a transaction's header to a second request, or store its response.
var gatewayCases = []Case{
	{Name: "headers/a handler does not see the header", Layer: AdapterRule, Run: func(c *C) {
		c.NewRun().Post("/headers").OK("true", "false")
	}},
	{Name: "headers/the header is valid only with its method", Layer: ProtocolRule, Run: func(c *C) {
		header := c.UnregisteredRun().Header()
		for _, method := range []string{"GET", "PUT", "OPTIONS"} {
			withoutBody(c, method, header).Answers(403, "refused").Says("method", "ignore")
		}
	}},
	{Name: "headers/no cache may store a response in a transaction", Layer: AdapterRule, Run: func(c *C) {
		ordinary := c.Post("/headers", nil).OK()
		c.Check(ordinary.Header.Get("Cache-Control") == "max-age=60", "an ordinary response has %v", ordinary.Header)

		x := c.Row("a")
		run := c.NewRun()
		holding := c.NewHoldingRun()
		for what, r := range map[string]Result{
			"the handler's own value": run.Post("/headers"),
			"an error status":         run.Call(Fail(404)),
			"a failure of the run":    c.NewRun().Call(Op("set_rollback_only")),
			"a refusal":               run.Post("/refused"),
			"a held write":            holding.Call(x.Add(1), x.Read()),
			"the end of a hold":       holding.End("drop"),
		} {
			c.Check(slices.Equal(r.Header.Values("Cache-Control"), []string{"no-store"}), "%s: the response has %v", what, r.Header)
		}
	}},
	{Name: "headers/a cached answer is an error", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		cached := c.Script(x.Read()).OK("100").Message
		c.Transaction(Call(c.Listen(func(*Message) *Message { return cached }), x.Read())).Fails("missing-receipt", "cache")
	}},
	{Name: "L11/a route can ignore the header of a gateway's subrequest", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		run.Call(x.Add(1)).OK()

		// Some gateways make the subrequest a GET, and others keep the method.
		end := run.HeaderWith("OPTIONS", ";end=drop")
		for _, r := range []Result{
			send(c, "GET", "/ignored", run.Header()), send(c, "POST", "/ignored", run.Header()),
			send(c, "GET", "/ignored", end), send(c, "OPTIONS", "/ignored", end),
		} {
			c.Check(r.Status == 200 && r.Header.Get(ReceiptsHeader) == "", "%v", r.Message)
			if len(r.Results) > 0 { // some frameworks answer OPTIONS themselves
				r.OK("false", "false")
			}
		}

		run.Call(x.Read()).OK("101")
		run.End("drop")
	}},
	{Name: "headers/behind nginx with a cache and subrequests", Once: true, Thorough: true, Run: func(c *C) {
		x := c.Row("a")
		gateway := startNginx(c)
		ordinaryRead := func(url string) Result { return c.Script(Call(url, x.Read())) }

		// Without the guide's settings, the cache stores nothing of a transaction, but answers its calls.
		c.Holding(c.Call(x.Add(900)), Call(gateway+"/cached/run", x.Read()), Fail(500)).Fails("other", "failed on purpose").Yields("1000")
		ordinaryRead(gateway + "/cached/run").OK("100")
		c.Transaction(Call(gateway+"/cached/run", x.Read())).Fails("missing-receipt", "cache")

		// With them, calls pass, and ordinary requests still get the stored response.
		ordinaryRead(gateway + "/bypassed/run").OK("100")
		c.Holding(c.Call(x.Add(1)), Call(gateway+"/bypassed/run", x.Read())).OK("101")
		ordinaryRead(gateway + "/bypassed/run").OK("100")

		// auth_request copies the header of each call to a GET.
		c.Transaction(Call(gateway+"/checked-by-default/run", x.Add(2))).Fails("other")
		c.Holding(Call(gateway+"/checked-by-ignored/run", x.Add(4)), Call(gateway+"/checked-by-ignored/run", x.Read())).OK("105")
		x.Is(105)
	}},
}

// nginxConfig has the address, the application's URL, and the guide's settings. Scripts are POSTs, so it caches those.
const nginxConfig = `
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
	access_log off;
	client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
	proxy_cache_path cache keys_zone=responses:1m;
	proxy_cache_methods POST;
	proxy_cache_valid 1h;
	proxy_cache_key $request_uri;
	proxy_set_header Host $proxy_host;
	server {
		listen %[1]s;
		location /cached/             { proxy_pass %[2]s/; proxy_cache responses; }
		location /bypassed/           { proxy_pass %[2]s/; %[3]s }
		location /checked-by-default/ { proxy_pass %[2]s/; auth_request /subrequest/default; }
		location /checked-by-ignored/ { proxy_pass %[2]s/; auth_request /subrequest/ignored; }
		location /subrequest/         { proxy_pass %[2]s/; internal; proxy_pass_request_body off; proxy_set_header Content-Length ""; }
	}
}`

// startNginx returns the URL of a gateway to the application.
func startNginx(c *C) string {
	program, err := exec.LookPath("nginx")
	if err != nil {
		program = "/usr/sbin/nginx" // only root has that directory in its PATH
	}

	guide, err := os.ReadFile(filepath.Join(Root(), "docs/guides/interactive.md"))
	c.Must(err)
	settings := regexp.MustCompile("(?s)```nginx\n(.*?)```").FindSubmatch(guide)
	if settings == nil {
		c.Fatal("the guide has no settings for nginx")
	}

	dir := c.TempDir()
	address := fmt.Sprint("127.0.0.1:", FreePort(c))
	c.Must(os.WriteFile(filepath.Join(dir, "nginx.conf"), fmt.Appendf(nil, nginxConfig, address, c.App.URL, settings[1]), 0o600))

	nginx := NewProcess(c, "nginx", []string{program, "-p", dir, "-c", "nginx.conf", "-e", "stderr"}, nil, false)
	c.Must(nginx.Start())
	AwaitListener(c, nginx, address)
	return "http://" + address
}

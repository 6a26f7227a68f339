package sdk

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/cookiejar"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// TestTutorial follows the tutorial of each language, and looks into the console where the reader does.
func TestTutorial(t *testing.T) {
	if !*all || !selected(Postgres) {
		t.Skip("runs with -all, on PostgreSQL")
	}

	// The tutorials compile, so they do not run beside other tests.
	for _, language := range languageNames() {
		t.Run(language, func(t *testing.T) {
			// This keeps the suite from building the library while the tutorial does.
			_, err := BuildApp(language)
			must(t, err)

			install := []string{"make build\n", "", "$PWD/bin:", cluster.Program("") + ":"}
			if commands := installCommands(t, language); !strings.Contains(commands, "$CLONE") {
				install = append(install, commands, librarySources[language].fromClone)
			}
			followTutorial(t, language, Root(), install)
		})
	}
}

// followTutorial begins in the directory start. install has old and new pairs for the commands that install Concordat.
func followTutorial(t *testing.T, language, start string, install []string) {
	must(t, dbserver.Installed())
	dir := dbserver.OpenTemp(t)
	must(t, os.Chmod(dir, 0o777|os.ModeSticky)) // it stands in for /tmp
	t.Cleanup(func() { document.StopPostgres(filepath.Join(dir, "tutorial-postgres")) })

	// Apart from the installation, only the directory and the addresses differ from the pages.
	pages := []string{"docs/start/setup.md", "docs/start/" + language + ".md"}
	host := cluster.Network(t) + "1"
	blocks := document.Blocks(t, Root(), append([]string{
		"/tmp/", dir + "/", "127.0.0.1", host, "concordat dev --", "concordat dev --port 0 --",
	}, install...), pages...)
	if language == "python" { // the guide's caller needs a running service, so it comes just before the cleanup
		caller := document.Blocks(t, Root(), []string{"127.0.0.1", host}, "docs/guides/testing.md: Checking a service without its caller")
		blocks = slices.Insert(blocks, len(blocks)-1, caller...)
	}
	for _, page := range pages {
		text, err := os.ReadFile(filepath.Join(Root(), page))
		must(t, err)
		if len(regexp.MustCompile("(?m)^```[a-z]").FindAll(text, -1)) != strings.Count(string(text), "<!-- quickstart") {
			t.Errorf("%s has code that is not marked, and so is not run", page)
		}
	}
	// The variables choose the versions that the library's checks use, and save time.
	terminal := document.Open(t, start, "PIP_CONSTRAINT="+filepath.Join(Root(), "sdk/python/requirements-dev.txt"), "PIP_COMPILE=false",
		"PYTHONDONTWRITEBYTECODE=", "npm_config_prefer_offline=true", "npm_config_audit=false", "JDK_JAVA_OPTIONS="+strings.Join(QuickJVM, " "))

	var c *console
	crashed := false
	for _, b := range blocks {
		if !strings.Contains(strings.ToLower(b.Commands), "crash=") {
			if terminal.Run(b, nil); strings.Contains(b.Commands, "concordat dev --") {
				c = signIn(t, terminal.Output())
				c.shows("participants", "[{{payments active true}} {{seats active true}}]", &[]struct {
					Info struct {
						Name, State string
						Reachable   bool
					}
				}{})
			}
			continue
		}
		c.shows("transactions", "{[{STATE_COMMITTED [payments seats]}]}", &struct {
			Rows []struct {
				State        string
				Participants []string
			}
		}{})
		var census struct {
			Prepared int `json:"prepared_count"`
			Blocked  int
		}
		terminal.Run(b, func() { c.shows("census?name=payments", "{1 1}", &census) })
		c.shows("census?name=payments", "{0 0}", &census)
		c.shows("orphans", "{payments true}", &struct {
			Rows []struct {
				Participant string
				LocksFreed  present `json:"rolled_back"`
			}
		}{})
		crashed = true
	}
	if !strings.Contains(terminal.Output(), "PASSED: ") {
		t.Error("the tutorial does not run check-rollback")
	}
	if !crashed {
		t.Error("the tutorial kills no caller")
	}
}

// present decodes any JSON value as true.
type present bool

func (p *present) UnmarshalJSON([]byte) error {
	*p = true
	return nil
}

// console calls the API of the web console as its page does.
type console struct {
	t        *testing.T
	client   http.Client
	url, key string
}

// signIn opens the link that 'concordat dev' has printed.
func signIn(t *testing.T, output string) *console {
	t.Helper()
	link := regexp.MustCompile(`# Console: (\S+)#code=(\S+)`).FindStringSubmatch(output)
	if link == nil {
		t.Fatal("the terminal shows no link to the console")
	}
	jar, err := cookiejar.New(nil)
	must(t, err)
	c := &console{t: t, client: http.Client{Jar: jar}, url: link[1]}
	var session struct{ Key string }
	must(t, c.call("POST", "sign-in", fmt.Sprintf(`{"secret": %q}`, link[2]), &session))
	c.key = session.Key
	return c
}

func (c *console) call(method, path, body string, result any) error {
	req, err := http.NewRequestWithContext(c.t.Context(), method, c.url+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Header = http.Header{"Content-Type": {"application/json"}, "Sec-Fetch-Site": {"same-origin"}, "Concordat-Session-Key": {c.key}}
	resp, err := c.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", path, resp.Status)
	}
	return json.NewDecoder(resp.Body).Decode(result)
}

// shows waits until the response of an endpoint, decoded into the pointer fields, prints with want in it.
func (c *console) shows(endpoint, want string, fields any) {
	c.t.Helper()
	var last string
	eventually.True(c.t, "the console's "+endpoint+" has "+want, func() bool {
		err := c.call("GET", "api/"+endpoint, "", fields)
		if got := fmt.Sprint(fields, err); got != last {
			last = got
			c.t.Log(endpoint, got)
		}
		return err == nil && strings.Contains(fmt.Sprint(fields), want)
	})
}

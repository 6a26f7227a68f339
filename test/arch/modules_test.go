package arch

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/releases"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const goLibrary = "github.com/concordat-tx/concordat/sdk/go"

// Users do not get an adapter's replace directive. The version of the library that it requires must therefore exist, the
// routines must still serve it, and the adapter must compile with it.
func TestAdaptersCompileWithTheLibraryThatTheyRequire(t *testing.T) {
	t.Parallel()
	adapters, _ := filepath.Glob("../../sdk/go/*/go.mod")
	if len(adapters) == 0 {
		t.Fatal("the Go library has no adapters")
	}
	if out, err := exec.Command("git", "rev-parse", "--is-shallow-repository").Output(); err != nil || string(out) != "false\n" {
		skip.IfMissing(t, &skip.Missing{What: "the git history", Advice: "run it in a complete clone"})
	}

	const script = `
		commit=$(git rev-parse --verify "${VERSION##*-}^{commit}")
		git merge-base --is-ancestor $commit HEAD
		git merge-base --is-ancestor ` + releases.OldestLibraries + ` $commit
		test $VERSION = "$(TZ=UTC git log -1 --abbrev=12 --date=format-local:%Y%m%d%H%M%S --format=v0.0.0-%cd-%h $commit)"
		git -C .. archive $commit | tar -xC "$DIR"
		cp go.mod "$DIR/adapter.mod" && cp go.sum "$DIR/adapter.sum"
		go mod edit -replace ` + goLibrary + `="$DIR" "$DIR/adapter.mod"
		go build -modfile "$DIR/adapter.mod" ./...`
	requirement := regexp.MustCompile(regexp.QuoteMeta(goLibrary) + ` (v\S+)`)
	for _, file := range adapters {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		version := requirement.FindStringSubmatch(string(text))[1]

		cmd := exec.CommandContext(t.Context(), "bash", "-e", "-o", "pipefail", "-c", script)
		cmd.Dir = filepath.Dir(file)
		cmd.Env = append(cmd.Environ(), "VERSION="+version, "DIR="+t.TempDir())
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("%s requires the library at %s, which must be the pseudo-version of a commit on main with which it compiles, "+
				"and whose library the routines still serve; see \"Releasing\" in docs/CONTRIBUTING.md: %v\n%s", strings.TrimPrefix(file, "../../"), version, err, out)
		}
	}
}

package sdk

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var fromGit = flag.Bool("from-git", false, "install the committed tree from a git URL")

const repositoryPath = "github.com/concordat-tx/concordat"

// publish puts HEAD on the branch main of a new repository, $ORIGIN, and makes git use that in place of the project's URL.
// Go and Maven get empty caches, so that they neither find nor leave a version of the project.
func publish(t *testing.T) {
	if !*fromGit {
		t.Skip("run 'make soak PARTS=install'")
	}
	dir := t.TempDir()
	origin := filepath.Join(dir, "origin")
	settings := strings.Split(inShell(t, dir, "go env GOMODCACHE GOPROXY GOFLAGS"), "\n")
	for name, value := range map[string]string{
		"ORIGIN": origin, "GIT_CONFIG_COUNT": "1", "GIT_CONFIG_KEY_0": "url.file://" + origin + ".insteadOf", "GIT_CONFIG_VALUE_0": "https://" + repositoryPath,
		"GOPRIVATE": repositoryPath, "GOMODCACHE": filepath.Join(dir, "go"), "GOFLAGS": settings[2] + " -modcacherw",
		"GOPROXY":    "file://" + settings[0] + "/cache/download," + settings[1],
		"MAVEN_OPTS": os.Getenv("MAVEN_OPTS") + " -Dmaven.repo.local=" + filepath.Join(dir, "maven"),
	} {
		t.Setenv(name, value)
	}
	inShell(t, Root(), `git init -q -b main "$ORIGIN" && git -C "$ORIGIN" pull -q "$PWD" HEAD`)
}

// inShell runs commands that must all succeed, and returns their standard output.
func inShell(t *testing.T, dir, commands string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", "-eu", "-o", "pipefail", "-c", commands)
	cmd.Dir = dir
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s\n%v\n%s%s", commands, err, out, &stderr)
	}
	return strings.TrimSpace(string(out))
}

// fromREADME returns the README's lines that start with the prefixes. They keep their clone in the working directory.
func fromREADME(t *testing.T, prefixes ...string) (commands string) {
	t.Helper()
	page, err := os.ReadFile(filepath.Join(Root(), "README.md"))
	must(t, err)
	for _, prefix := range prefixes {
		line := regexp.MustCompile(`(?m)^` + regexp.QuoteMeta(prefix) + `.*\n`).Find(page)
		if line == nil {
			t.Fatalf("the README has no command that starts with %q", prefix)
		}
		commands += strings.ReplaceAll(string(line), "~/concordat", `"$PWD"/clone`)
	}
	return commands
}

// Each tutorial works outside the checkout, with the program and the library that the README's commands install.
func TestInstallFromGit(t *testing.T) {
	testgroup.Install(t)
	publish(t)
	program := t.TempDir()
	inShell(t, program, `export GOBIN="$PWD/bin"; `+fromREADME(t, "go install"))

	// Each ends with what the tutorial's next words need.
	libraries := map[string]string{
		"go":         fromREADME(t, "go get"),
		"java":       fromREADME(t, "git clone", "mvn") + "mkdir -p src/main/java",
		"python":     fromREADME(t, "pip install") + "pip install -q",
		"typescript": "npm init -y && npm pkg set type=module\n" + fromREADME(t, "git clone", "make -C", "npm install") + "npm install",
	}
	for _, language := range languageNames() {
		t.Run(language, func(t *testing.T) {
			followTutorial(t, language, program, []string{"make build\n", "", installCommands(t, language), libraries[language]})
		})
	}
}

// The adapters install without the library being named, so they get the version that they require.
func TestInstallAdaptersFromGit(t *testing.T) {
	testgroup.Install(t)
	publish(t)
	commitThroughAdapters(t, `for adapter in $ADAPTERS; do go get `+repositoryPath+`/sdk/go/$adapter@main; done`)
}

// commitThroughAdapters builds testdata/adapters in a new module, to which install adds the modules in $ADAPTERS, and runs it.
func commitThroughAdapters(t *testing.T, install string) {
	dir := t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS(filepath.Join(Root(), "test/sdk/testdata/adapters"))))
	t.Setenv("ADAPTERS", inShell(t, filepath.Join(Root(), "sdk/go"), "dirname */go.mod"))
	inShell(t, dir, `go mod init example.com/adapters
		`+install+`
		go mod tidy
		for adapter in $ADAPTERS; do go list -deps | grep -x ".*/$adapter"; done
		go build`)

	must(t, dbserver.Installed())
	data := dbserver.OpenTemp(t)
	must(t, os.Chmod(data, 0o777|os.ModeSticky))
	t.Cleanup(func() { document.StopPostgres(filepath.Join(data, "tutorial-postgres")) })
	terminal := document.Open(t, dir, "PATH="+cluster.Program("")+":"+os.Getenv("PATH"))
	for _, b := range document.Blocks(t, Root(), []string{"/tmp/", data + "/", "127.0.0.1", cluster.Network(t) + "1"}, "docs/start/setup.md: Create the databases") {
		terminal.Run(b, nil)
	}
	terminal.Run(document.Commands(`(set -e
		for name in gin echo echo5 grpc; do
			createdb $name
			psql -c 'CREATE TABLE calls (n int PRIMARY KEY)' $name
			export DSN_$name=postgres:///$name
		done
		concordat dev --data-dir data --port 0 --postgres gin=$DSN_gin --postgres echo=$DSN_echo --postgres echo5=$DSN_echo5 \
			--postgres grpc=$DSN_grpc -- ./adapters
		for name in gin echo echo5 grpc; do test "$(psql -XAtc 'TABLE calls' $name)" = 1; done)`), nil)
}

// packageVersions has, for each package, commands that build it from the tree in ./clone, install it in the working
// directory, and print its version.
var packageVersions = map[string]string{
	"program": `make -s -C clone build && clone/bin/concordat version`,
	"python":  `python3 -m venv venv && venv/bin/pip install -q -U clone/sdk/python && venv/bin/pip list --format freeze | grep concordat`,
	"typescript": `make -C clone/sdk/typescript >&2 && npm init -y >&2 && npm install "$PWD/clone/sdk/typescript/concordat.tgz" >&2
		node -p 'assert.equal(require("./node_modules/concordat/dist/support/globals").VERSION, v = require("./node_modules/concordat/package").version), v'`,
	"java": `mvn -B -q -f clone/sdk/java package -Dmaven.test.skip >&2
		for jar in clone/sdk/java/*/target/concordat-*.jar; do jar -xf $jar META-INF/MANIFEST.MF && grep Implementation-Version META-INF/MANIFEST.MF; done`,
}

// Each package names its commit, however the source was obtained.
func TestPackagesNameTheirCommit(t *testing.T) {
	testgroup.Install(t)
	publish(t)
	for source, fetch := range map[string]string{
		"shallow clone": `git clone -q --depth 1 "file://$ORIGIN" clone`,
		"archive":       `git -C "$ORIGIN" archive --prefix clone/ main | tar -x`,
	} {
		t.Run(source, func(t *testing.T) {
			dir := t.TempDir()
			inShell(t, dir, fetch)
			expectVersionsOfMain(t, dir, packageVersions)
		})
	}
}

// Repeating an installation brings the packages of the next commit, without a change to any version number.
func TestUpgradeFromGit(t *testing.T) {
	testgroup.Install(t)
	publish(t)
	dir := t.TempDir()
	installs := map[string]string{
		"go install": `export GOBIN="$PWD"; ` + fromREADME(t, "go install") + "./concordat version",
		"go get":     "test -e go.mod || go mod init example.com/user\n" + fromREADME(t, "go get") + "grep concordat go.mod",
		"pip":        "python3 -m venv git-venv && . git-venv/bin/activate\n{\n" + fromREADME(t, "pip install") + "} >&2; pip list --format freeze | grep concordat",
	}
	inShell(t, dir, fromREADME(t, "git clone"))
	expectVersionsOfMain(t, dir, installs, packageVersions)

	inShell(t, dir, `echo 'NEXT = True' >>"$ORIGIN/sdk/python/src/concordat/__init__.py"
		git -C "$ORIGIN" -c user.name=test -c user.email= commit -qam next && git -C clone pull -q`)
	expectVersionsOfMain(t, dir, installs, packageVersions)
	inShell(t, dir, `for venv in venv git-venv; do $venv/bin/python -c 'from concordat import NEXT'; done`)
}

// expectVersionsOfMain runs commands whose every line of output must name the commit of $ORIGIN's main.
func expectVersionsOfMain(t *testing.T, dir string, tables ...map[string]string) {
	t.Helper()
	commit := inShell(t, dir, `git -C "$ORIGIN" rev-parse main`)[:7]
	for _, table := range tables {
		for name, commands := range table {
			for version := range strings.SplitSeq(inShell(t, dir, commands), "\n") {
				if t.Log(name, version); !strings.Contains(version, commit) {
					t.Errorf("%s: the version %q does not name the commit %s", name, version, commit)
				}
			}
		}
	}
}

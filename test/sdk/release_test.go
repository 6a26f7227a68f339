package sdk

import (
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var releaseDir = flag.String("release", "", "the absolute path of the directory that 'make release' has filled")

// librarySource says how a tutorial gets its library. The tests never use a registry, which lacks the code under test.
type librarySource struct {
	// inPage matches the commands of the page, both before and after .ci/set-version has switched them to the registries.
	inPage string
	// fromClone and fromRelease replace those commands. They take the library from $CLONE or from the files in $RELEASE.
	fromClone, fromRelease string
}

var librarySources = map[string]librarySource{
	"go": {
		inPage:    `(go mod edit -replace .*\ngo mod edit -require|go get) github.com/concordat-tx\S+`,
		fromClone: `go mod edit -replace github.com/concordat-tx/concordat/sdk/go="$CLONE/sdk/go" -require github.com/concordat-tx/concordat/sdk/go@v0.0.0`,
		fromRelease: `tar -xzf "$RELEASE"/concordat-go-*.tar.gz
			go mod edit -replace github.com/concordat-tx/concordat/sdk/go=./concordat-go -require github.com/concordat-tx/concordat/sdk/go@v0.0.0`,
	},
	"java": {
		inPage:    `(\(cd "\$CLONE.*\n)?mkdir -p src/main/java`,
		fromClone: `(cd "$CLONE/sdk/java" && mvn -q install -DskipTests) && mkdir -p src/main/java`,
		// The local repository starts empty, so that Maven cannot find jars that were installed from a clone.
		fromRelease: `export MAVEN_OPTS="${MAVEN_OPTS:-} -Dmaven.repo.local=$PWD/repository"
			(mkdir repository && cd repository && jar -xf "$RELEASE"/concordat-maven-*.zip) && mkdir -p src/main/java`,
	},
	"python": {
		inPage:      `pip install -q ("\$CLONE/sdk/python"|concordat-tx==\S+)`,
		fromClone:   `pip install -q "$CLONE/sdk/python"`,
		fromRelease: `pip install -q "$RELEASE"/concordat_tx-*.whl`,
	},
	"typescript": {
		inPage:      `(make -C .*\n)?npm init -y && npm pkg set type=module\nnpm install \S+`,
		fromClone:   `make -C "$CLONE/sdk/typescript" && npm init -y && npm pkg set type=module && npm install "$CLONE/sdk/typescript/concordat.tgz"`,
		fromRelease: `npm init -y && npm pkg set type=module && npm install "$RELEASE"/concordat-[0-9]*.tgz`,
	},
}

// installCommands returns the commands with which a tutorial installs its library.
func installCommands(t *testing.T, language string) string {
	t.Helper()
	page, err := os.ReadFile(filepath.Join(Root(), "docs/start", language+".md"))
	must(t, err)
	commands := regexp.MustCompile(librarySources[language].inPage).Find(page)
	if commands == nil {
		t.Fatalf("nothing in the tutorial matches %s", librarySources[language].inPage)
	}
	return string(commands)
}

// Each tutorial works in an empty directory, with the program and the library from the files of a release.
func TestReleaseTutorial(t *testing.T) {
	testgroup.Release(t)
	if *releaseDir == "" {
		t.Skip("run 'make soak PARTS=release'")
	}
	t.Setenv("RELEASE", *releaseDir)

	archive := filepath.Join(`"$RELEASE"`, "concordat_*_"+runtime.GOOS+"_"+runtime.GOARCH+".tar.gz")
	unpackProgram := []string{"make build\n", "mkdir bin && tar -xzf " + archive + " -C bin --strip-components 1\n"}

	for _, language := range languageNames() {
		t.Run(language, func(t *testing.T) {
			unpackLibrary := []string{installCommands(t, language), librarySources[language].fromRelease}
			followTutorial(t, language, t.TempDir(), slices.Concat(unpackProgram, unpackLibrary))
		})
	}
}

// The adapters work from the archive of the Go modules, as the library's README describes.
func TestReleaseAdapters(t *testing.T) {
	testgroup.Release(t)
	if *releaseDir == "" {
		t.Skip("run 'make soak PARTS=release'")
	}
	t.Setenv("RELEASE", *releaseDir)

	commitThroughAdapters(t, `tar -xzf "$RELEASE"/concordat-go-*.tar.gz
		go mod edit -replace `+repositoryPath+`/sdk/go=./concordat-go
		for adapter in $ADAPTERS; do go mod edit -replace `+repositoryPath+`/sdk/go/$adapter=./concordat-go/$adapter; done`)
}

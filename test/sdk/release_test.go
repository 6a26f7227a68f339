package sdk

import (
	"flag"
	"path/filepath"
	"runtime"
	"slices"
	"testing"
)

var releaseDir = flag.String("release", "", "the absolute path of the directory that 'make release' has filled")

// installFromRelease has, for each tutorial, old and new pairs that take its library from $RELEASE instead of a clone.
var installFromRelease = map[string][]string{
	"go": {
		"go mod init", `tar -xzf "$RELEASE"/concordat-go-*.tar.gz && go mod init`,
		`"$CLONE/sdk/go"`, "./concordat-go",
	},
	// The local repository starts empty, so that Maven cannot find jars that were installed from a clone.
	"java": {
		`(cd "$CLONE/sdk/java" && mvn -q install -DskipTests)`,
		`export MAVEN_OPTS="${MAVEN_OPTS:-} -Dmaven.repo.local=$PWD/repository"
		(mkdir repository && cd repository && jar -xf "$RELEASE"/concordat-maven-*.zip)`,
	},
	"python": {`"$CLONE/sdk/python"`, `"$RELEASE"/concordat_tx-*.whl`},
	"typescript": {
		`make -C "$CLONE/sdk/typescript"`, "",
		`"$CLONE/sdk/typescript/concordat.tgz"`, `"$RELEASE"/concordat-[0-9]*.tgz`,
	},
}

// Each tutorial works in an empty directory, with the program and the library from the files of a release.
func TestReleaseTutorial(t *testing.T) {
	if *releaseDir == "" {
		t.Skip("run 'make soak PARTS=release'")
	}
	t.Setenv("RELEASE", *releaseDir)

	archive := filepath.Join(`"$RELEASE"`, "concordat_*_"+runtime.GOOS+"_"+runtime.GOARCH+".tar.gz")
	unpackProgram := []string{"make build\n", "mkdir bin && tar -xzf " + archive + " -C bin --strip-components 1\n"}

	for _, language := range languageNames() {
		t.Run(language, func(t *testing.T) {
			followTutorial(t, language, t.TempDir(), slices.Concat(unpackProgram, installFromRelease[language]))
		})
	}
}

// Package compat checks this tree against the fixtures of earlier releases, which are in testdata/RELEASE. A release is
// named by its version or its commit. docs/reference/compatibility.md has the promises. Record the fixtures of a release
// once, and freeze them:
//
//	go test ./test/compat -record 1.2.3
//	go test ./test/arch -run Frozen -update
//
// To record only the stored data, with the program of another commit:
//
//	go test ./test/compat -run 'TestDataDirectories|TestOperatorsFiles' -record COMMIT -program /path/to/concordat
package compat

import (
	"archive/zip"
	"bytes"
	"cmp"
	"flag"
	"os"
	"path/filepath"
	"testing"

	"github.com/concordat-tx/concordat/test/support/cluster"
)

const root = "../../"

var (
	record  = flag.String("record", "", "first record the fixtures of this new release")
	program = flag.String("program", "", "the absolute path of the program whose data -record stores; the default is this tree's")
)

func recordingProgram() string { return cmp.Or(*program, cluster.Program("concordat")) }

func TestMain(m *testing.M) { os.Exit(cluster.Main(m, cluster.Build())) }

// eachRelease checks the named fixture of each release. With -record, it first creates that of the new one.
func eachRelease(t *testing.T, name string, create func() []byte, check func(t *testing.T, fixture []byte)) {
	t.Helper()
	if *record != "" {
		path := filepath.Join("testdata", *record, name)
		if _, err := os.Stat(path); err == nil {
			t.Fatalf("%s exists, and the fixtures of a release must not change", path)
		}
		must(t, os.MkdirAll(filepath.Dir(path), 0o755))
		must(t, os.WriteFile(path, create(), 0o644))
	}

	paths, _ := filepath.Glob(filepath.Join("testdata", "*", name)) // the pattern is valid
	if len(paths) == 0 {
		t.Fatalf("no release has the fixture %s", name)
	}
	for _, path := range paths {
		t.Run(filepath.Base(filepath.Dir(path)), func(t *testing.T) { check(t, read(t, path)) })
	}
}

func archive(t *testing.T, dir string) []byte {
	t.Helper()
	var file bytes.Buffer
	writer := zip.NewWriter(&file)
	must(t, writer.AddFS(os.DirFS(dir)))
	must(t, writer.Close())
	return file.Bytes()
}

func extract(t *testing.T, file []byte, dir string) {
	t.Helper()
	reader, err := zip.NewReader(bytes.NewReader(file), int64(len(file)))
	must(t, err)
	must(t, os.CopyFS(dir, reader))
}

func read(t *testing.T, path string) []byte {
	t.Helper()
	content, err := os.ReadFile(path)
	must(t, err)
	return content
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Package overlay patches source files for one build without modifying the tree (go build -overlay). It is not public:
// its API may change in any release.
package overlay

import (
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/scanner"
	"go/token"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
)

// Edit replaces Old with New in File. Old must occur exactly once; comments and white space do not count. If File
// is gone, a file of the same directory or of the same name takes its place.
type Edit struct {
	File, Old, New string
	// If End is set, the statement that starts with Old is kept, with New inserted before it and End after it.
	End string

	keep   bool   // Old stays, after New
	origin string // the file and line that define the edit
}

func newEdit(file, old string) Edit {
	e := Edit{File: file, Old: old}
	for skip := 1; e.origin == ""; skip++ {
		if _, name, line, _ := runtime.Caller(skip); filepath.Base(name) != "overlay.go" {
			e.origin = fmt.Sprintf("%s/%s:%d", filepath.Base(filepath.Dir(name)), filepath.Base(name), line)
		}
	}
	return e
}

// Replace replaces old with text.
func Replace(file, old, text string) Edit {
	e := newEdit(file, old)
	e.New = text
	return e
}

// Before inserts code before old.
func Before(file, old, code string) Edit {
	e := newEdit(file, old)
	e.New = code + "; "
	e.keep = true
	return e
}

// After inserts code after the statement that starts with old. For a return statement, code is deferred and must
// be a call.
func After(file, old, code string) Edit {
	if strings.HasPrefix(old, "return ") {
		return Before(file, old, "defer "+code)
	}
	e := newEdit(file, old)
	e.End = code
	return e
}

// Around combines Before and After.
func Around(file, old, before, after string) Edit {
	e := After(file, old, after)
	e.New = before + "; " + e.New // e.New is empty or defers after
	return e
}

// withoutComments returns Go source in which spaces replace the comments.
func withoutComments(text string) string {
	out := []byte(text)
	file := token.NewFileSet().AddFile("", -1, len(text))
	var s scanner.Scanner
	s.Init(file, []byte(text), nil, scanner.ScanComments)
	for pos, kind, literal := s.Scan(); kind != token.EOF; pos, kind, literal = s.Scan() {
		if kind == token.COMMENT {
			copy(out[file.Offset(pos):], strings.Repeat(" ", len(literal)))
		}
	}
	return string(out)
}

// find returns where each occurrence of Old starts and ends.
func (e Edit) find(text string) [][]int {
	pattern := regexp.MustCompile(`\s+`).ReplaceAllLiteralString(regexp.QuoteMeta(strings.TrimSpace(withoutComments(e.Old))), `\s+`)
	return regexp.MustCompile(pattern).FindAllStringIndex(withoutComments(text), -1)
}

// locate returns the file to edit, relative to root.
func (e Edit) locate(root string) (string, error) {
	if _, err := os.Stat(filepath.Join(root, e.File)); err == nil {
		return e.File, nil
	}
	var found []string
	err := fs.WalkDir(os.DirFS(root), ".", func(name string, _ fs.DirEntry, err error) error {
		near := path.Dir(name) == path.Dir(e.File) || path.Base(name) == path.Base(e.File)
		if near && path.Ext(name) == ".go" && !strings.HasSuffix(name, "_test.go") {
			if text, _ := os.ReadFile(filepath.Join(root, name)); len(e.find(string(text))) > 0 {
				found = append(found, name)
			}
		}
		return err
	})
	if err != nil || len(found) != 1 {
		return "", errors.Join(err, fmt.Errorf("the file is gone, and %d files of its name or directory have the text", len(found)))
	}
	return found[0], nil
}

// apply returns text with the edit applied.
func (e Edit) apply(text string) (string, error) {
	found := e.find(text)
	if len(found) != 1 {
		return "", fmt.Errorf("the file has the text %d times, want once", len(found))
	}
	start, end := found[0][0], found[0][1]
	if e.keep {
		end = start
	}
	if e.End == "" {
		return text[:start] + e.New + text[end:], nil
	}
	f, err := parser.ParseFile(token.NewFileSet(), e.File, text, parser.SkipObjectResolution)
	if err != nil {
		return "", err
	}
	end = 0
	ast.Inspect(f, func(n ast.Node) bool {
		if s, ok := n.(ast.Stmt); ok && end == 0 && int(s.Pos()-f.FileStart) == start {
			end = int(s.End() - f.FileStart)
		}
		return true
	})
	if end == 0 {
		return "", errors.New("no statement begins with the text")
	}
	return text[:start] + e.New + text[start:end] + "; " + e.End + text[end:], nil
}

// Write creates patched copies in dir of the files under root, adds any import to each, and returns the path to
// pass to -overlay.
func Write(root, dir, imports string, edits []Edit) (string, error) {
	root, err := filepath.Abs(root)
	if err != nil {
		return "", err
	}
	changed := map[string]string{}
	patch := func(e Edit) error {
		file, err := e.locate(root)
		if err != nil {
			return err
		}
		text, ok := changed[file]
		if !ok {
			b, err := os.ReadFile(filepath.Join(root, file))
			if err != nil {
				return err
			}
			// Add the import to the line of the package clause to preserve line numbers.
			if text = string(b); imports != "" {
				text = regexp.MustCompile(`(?m)^package \w+`).ReplaceAllString(text, fmt.Sprintf("$0; import %q", imports))
			}
		}
		if text, err = e.apply(text); err == nil {
			changed[file] = text
		}
		return err
	}
	var errs []error
	for _, e := range edits {
		if err := patch(e); err != nil {
			errs = append(errs, fmt.Errorf("%s: mend the patch of %s at %q: %w", e.origin, e.File, e.Old, err))
		}
	}
	if errs != nil {
		return "", errors.Join(errs...)
	}
	var o struct{ Replace map[string]string }
	o.Replace = map[string]string{}
	for file, text := range changed {
		to := filepath.Join(dir, strings.ReplaceAll(file, "/", "_"))
		if err := os.WriteFile(to, []byte(text), 0o600); err != nil {
			return "", err
		}
		o.Replace[filepath.Join(root, file)] = to
	}
	b, err := json.Marshal(o)
	if err != nil {
		return "", err
	}
	file := filepath.Join(dir, "overlay.json")
	return file, os.WriteFile(file, b, 0o600)
}

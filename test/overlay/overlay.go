// Package overlay patches source files for one build without modifying the tree (go build -overlay).
package overlay

import (
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"strings"
)

// Edit replaces Old with New in File. Old must occur exactly once.
type Edit struct {
	File, Old, New string
	// If End is set, the statement that starts with Old is kept, with New inserted before it and End after it.
	End string
}

// Replace replaces old with text.
func Replace(file, old, text string) Edit { return Edit{File: file, Old: old, New: text} }

// Before inserts code before old.
func Before(file, old, code string) Edit {
	return Edit{File: file, Old: old, New: code + "; " + old}
}

// After inserts code after the statement that starts with old. For a return statement, code is deferred and must
// be a call.
func After(file, old, code string) Edit {
	if strings.HasPrefix(old, "return ") {
		return Before(file, old, "defer "+code)
	}
	return Edit{File: file, Old: old, End: code}
}

// Around combines Before and After.
func Around(file, old, before, after string) Edit {
	e := After(file, old, after)
	e.New = before + "; " + e.New // e.New is empty or has the return statement
	return e
}

// apply returns text with the edit applied.
func (e Edit) apply(text string) (string, error) {
	if n := strings.Count(text, e.Old); n != 1 {
		return "", fmt.Errorf("%s contains this text %d times, want once: %s", e.File, n, e.Old)
	}
	if e.End == "" {
		return strings.Replace(text, e.Old, e.New, 1), nil
	}
	f, err := parser.ParseFile(token.NewFileSet(), e.File, text, parser.SkipObjectResolution)
	if err != nil {
		return "", err
	}
	start, end := strings.Index(text, e.Old), 0
	ast.Inspect(f, func(n ast.Node) bool {
		if s, ok := n.(ast.Stmt); ok && end == 0 && int(s.Pos()-f.FileStart) == start {
			end = int(s.End() - f.FileStart)
		}
		return true
	})
	if end == 0 {
		return "", fmt.Errorf("%s: no statement begins with this text: %s", e.File, e.Old)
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
	var errs []error
	for _, e := range edits {
		text, ok := changed[e.File]
		if !ok {
			b, err := os.ReadFile(filepath.Join(root, e.File))
			if err != nil {
				errs = append(errs, err)
				continue
			}
			// Add the import to the line of the package clause to preserve line numbers.
			if text = string(b); imports != "" {
				text = strings.Replace(text, "\n\nimport ", fmt.Sprintf("; import %q\n\nimport ", imports), 1)
			}
		}
		if text, err = e.apply(text); err != nil {
			errs = append(errs, err)
			continue
		}
		changed[e.File] = text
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

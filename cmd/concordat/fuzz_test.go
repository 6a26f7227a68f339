package main

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/textfile"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// 'tx submit' parses a file and standard input alike, and flags override their fields. Invalid input is a usage
// error that names the file and the field.
func FuzzSubmitFile(f *testing.F) {
	const whole = `{"id":"a","wait":"COMPLETED","timeout":"5s","since":3,"branches":[{"participant":"p","payload":{"ops":[]}}]}`
	for _, text := range []string{
		whole, ``, `null`, `[]`, `{}`, whole[:50], whole + whole, whole + "x", "\xef\xbb\xbf" + whole, strings.Replace(whole, "COMPLETED", "completed", 1),
		strings.Replace(whole, `"id"`, `"ID"`, 1), strings.Replace(whole, "5s", "5", 1), strings.Replace(whole, "3", "-3", 1), whole + strings.Repeat(" ", rpc.MaxRequestBytes),
	} {
		f.Add([]byte(text))
	}
	read := func(f submitFlags, stdin string, changed ...string) (*pb.SubmitRequest, error) {
		return f.request(strings.NewReader(stdin), func(name string) bool { return slices.Contains(changed, name) })
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		file := filepath.Join(t.TempDir(), "request.json")
		if err := os.WriteFile(file, text, 0o600); err != nil {
			t.Fatal(err)
		}
		req, err := read(submitFlags{file: file}, "")
		piped, pipedErr := read(submitFlags{file: "-"}, string(text))
		if (err == nil) != (pipedErr == nil) || !proto.Equal(req, piped) {
			t.Errorf("a file gives %v, %v; standard input %v, %v", req, err, piped, pipedErr)
		}
		text, readErr := textfile.ReadFile(file, rpc.MaxRequestBytes)
		tooLong := readErr != nil
		if err != nil {
			field, named := errors.AsType[*fsm.FieldError](err)
			if req != nil || exitStatus(err) != exitUsage || !strings.Contains(err.Error(), "--file") || !strings.Contains(err.Error(), file) {
				t.Errorf("%q: read %v, error %v", text, req, err)
			}
			if !tooLong && (!named || !strings.Contains(err.Error(), field.Field)) {
				t.Errorf("%q: %v names no field", text, err)
			}
			return
		}
		want, err := jsonform.ParseSubmit(text)
		if err != nil || !proto.Equal(req, want) {
			t.Errorf("%q: read %v, want %v, %v", text, req, want, err)
		}
		over, err := read(submitFlags{file: file, id: "b", since: 7}, "", "id", "since")
		want.Id = proto.String("b")
		want.Since = proto.Uint64(7)
		if err != nil || !proto.Equal(over, want) {
			t.Errorf("%q: with flags read %v, %v, want %v", text, over, err, want)
		}
	})
}

package textfile

import (
	"errors"
	"strings"
	"testing"
)

func TestEncodings(t *testing.T) {
	for saved, want := range map[string]string{
		"":                         "",
		"a":                        "a",
		" é \r\n":                  " é \r\n",
		"\ufeff":                   "",
		"\ufeff é":                 " é",
		"\xff\xfea\x00\xe9\x00":    "aé",
		"\xfe\xff\x00a\x00\xe9":    "aé",
		"\xff\xfe\x3d\xd8\x00\xde": "😀",
		"caf\xe9":                  "caf\xe9", // a parser must see the invalid byte, and a password must keep it
		"\ufeffcaf\xe9":            "caf\xe9",
	} {
		if got, err := Read(strings.NewReader(saved), int64(len(want))); err != nil || string(got) != want {
			t.Errorf("%q became %q (error: %v), want %q", saved, got, err, want)
		}
	}
}

func TestAnErrorCanLeaveOutThePath(t *testing.T) {
	dir := t.TempDir()
	for path, want := range map[string]string{
		"/dev/zero":   "the text must not exceed 100 bytes",
		dir:           "is a directory",
		dir + "/none": "no such file or directory",
	} {
		_, err := ReadFile(path, 100)
		if err == nil || !strings.Contains(err.Error(), path) || errors.Unwrap(err).Error() != want {
			t.Errorf("%s: got %v, want %q", path, err, want)
		}
	}
}

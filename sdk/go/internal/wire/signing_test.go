package wire

import (
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestSharedVectors(t *testing.T) {
	var file struct {
		Keys                []string
		Requests, Responses []struct {
			Name, Method, Request, Header string
			Waits                         WaitPolicy
			Now, Began                    int64
			Valid                         bool
		}
	}
	text, err := os.ReadFile("../../../testdata/headers.json")
	if err == nil {
		err = json.Unmarshal(text, &file)
	}
	if err != nil || len(file.Requests) == 0 || len(file.Responses) == 0 {
		t.Fatal("no vectors: ", err)
	}
	keys, err := LoadKeys(file.Keys)
	if err != nil {
		t.Fatal(err)
	}

	for _, v := range file.Requests {
		now := time.UnixMilli(v.Now)
		run, _, err := keys.Verify(v.Method, []string{v.Header}, now)
		if (err == nil) != v.Valid {
			t.Errorf("request %q: got the error %v", v.Name, err)
		}
		if v.Waits != "" && (run.Waits != v.Waits || run.Began.UnixMilli() != v.Began) {
			t.Errorf("request %q: got the policy %q and the beginning %d", v.Name, run.Waits, run.Began.UnixMilli())
		}
		if v.Valid && now.Add(run.Timeout).After(run.Expires.Add(clockSkew)) {
			t.Errorf("request %q outlasts its header", v.Name)
		}
	}

	for _, v := range file.Responses {
		_, signed, err := keys.Verify("POST", []string{v.Request}, time.UnixMilli(file.Requests[0].Now))
		text := signed.VerifyResponse([]string{v.Header})
		if err != nil || (text != "") != v.Valid || v.Valid && signed.SignResponse(text) != v.Header {
			t.Errorf("response %q: got %q, %v", v.Name, text, err)
		}
	}
}

func TestLoadKeys(t *testing.T) {
	a, b := strings.Repeat("a", 32), strings.Repeat("b", 32)
	holds := func(s Secret, text string) bool { return s() == text }

	t.Setenv(KeysVariable, a+" , "+b)
	if keys, err := LoadKeys(nil); err != nil || !slices.EqualFunc(keys, []string{a, b}, holds) {
		t.Errorf("from the environment: got %v, %v", keys, err)
	}
	if keys, err := LoadKeys([]string{b}); err != nil || !slices.EqualFunc(keys, []string{b}, holds) {
		t.Errorf("as an option: got %v, %v", keys, err)
	}

	for _, value := range []string{a[1:], a + ",", a + "ä"} {
		t.Setenv(KeysVariable, value)
		if _, err := LoadKeys(nil); err == nil || strings.Contains(err.Error(), a[1:]) {
			t.Errorf("%q: want an error that does not show the key, got %v", value, err)
		}
	}
}

package cluster

import (
	"crypto/x509"
	"encoding/json"
	"net/url"
	"os"
	"slices"
	"testing"
)

func TestSharedIdentities(t *testing.T) {
	var cases struct{ Nodes, Others, Unrelated []string }
	text, err := os.ReadFile("../../../testdata/identities.json")
	if err == nil {
		err = json.Unmarshal(text, &cases)
	}
	if err != nil || len(cases.Others) == 0 {
		t.Fatalf("read the cases: %v", err)
	}

	for _, name := range slices.Concat(cases.Nodes, cases.Others, cases.Unrelated) {
		uri, err := url.Parse(name)
		if err != nil {
			t.Fatal(err)
		}
		err = verifyNode(&x509.Certificate{URIs: []*url.URL{uri}}, "")
		if rejected := err != nil; rejected != slices.Contains(cases.Others, name) {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

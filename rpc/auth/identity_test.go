package auth

import (
	"crypto/x509"
	"encoding/json"
	"net/url"
	"os"
	"slices"
	"testing"
)

// The libraries must agree with the servers on which certificates belong to nodes.
func TestSharedIdentities(t *testing.T) {
	var cases struct{ Nodes, Others, Unrelated []string }
	text, err := os.ReadFile("../../sdk/testdata/identities.json")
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
		peer, err := parsePeer(&x509.Certificate{URIs: []*url.URL{uri}})
		if isNode := peer.Role == Node; isNode != slices.Contains(cases.Nodes, name) {
			t.Errorf("%s: got %v, %v", name, peer.Identity, err)
		}
	}
}

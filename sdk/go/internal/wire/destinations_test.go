package wire

import (
	"encoding/json"
	"net/url"
	"os"
	"slices"
	"strings"
	"testing"
)

func TestDestinationVectors(t *testing.T) {
	var file struct{ Private, Other, Ambiguous, Zones, Destinations, Named, Unnamed, Malformed []string }
	text, err := os.ReadFile("../../../testdata/destinations.json")
	if err == nil {
		err = json.Unmarshal(text, &file)
	}
	if err != nil || len(file.Private) == 0 {
		t.Fatal("no vectors: ", err)
	}

	check := func(ds Destinations, want bool, urls ...[]string) {
		for _, text := range slices.Concat(urls...) {
			u, err := url.Parse(text)
			if got := err == nil && ds.Allow(u); got != want {
				t.Errorf("%s with %d destinations: allowed is %v", text, len(ds), got)
			}
		}
	}
	check(nil, true, file.Private, file.Zones, []string{"http://:8080/"})
	check(nil, false, file.Other, file.Ambiguous, file.Named)

	named, err := ParseDestinations(file.Destinations)
	if err != nil {
		t.Fatal(err)
	}
	check(named, true, file.Named, file.Private)
	check(named, false, file.Unnamed)

	for _, entry := range file.Malformed {
		_, err := ParseDestinations([]string{"payments", entry})
		if err == nil || !strings.HasSuffix(err.Error(), "correct entry 2") || strings.Contains(err.Error(), "secret") {
			t.Errorf("the entry %q: got %v", entry, err)
		}
	}
}

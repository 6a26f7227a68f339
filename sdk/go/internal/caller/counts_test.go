package caller

import (
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
)

func TestCountsAreBoundedAndTakenOnce(t *testing.T) {
	var shared struct {
		Counts []struct {
			Name, Field      string
			Add              []cluster.Count
			Further, Entries int
			Want             map[string]uint32
		}
	}
	text, err := os.ReadFile("../../../testdata/reports.json")
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(text, &shared); err != nil || len(shared.Counts) == 0 {
		t.Fatalf("no cases: %v", err)
	}

	for _, c := range shared.Counts {
		client := NewClient(nil, nil, nil)
		counts := map[string]*counts{"rejections": &client.rejections, "successes": &client.successes}[c.Field]
		for _, entry := range c.Add {
			counts.add(entry.Name, entry.Count)
		}
		for i := range c.Further {
			counts.add(fmt.Sprint("name", i), 1)
		}

		got := counts.take()
		for name, count := range c.Want {
			if len(got) != c.Entries || !slices.Contains(got, cluster.Count{Name: name, Count: count}) {
				t.Errorf("%s: want %d entries with %d for %s, got %v", c.Name, c.Entries, count, name, got)
			}
		}
		if again := counts.take(); again != nil {
			t.Errorf("%s: %v is reported twice", c.Name, again)
		}
	}
}

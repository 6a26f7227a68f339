package caller

import (
	"encoding/json"
	"os"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

func TestReportedConflicts(t *testing.T) {
	var file struct {
		Conflicts []struct{ Conflict, Error, Failure string }
	}
	text, err := os.ReadFile("../../../testdata/reports.json")
	if err == nil {
		err = json.Unmarshal(text, &file)
	}
	if err != nil || len(file.Conflicts) == 0 {
		t.Fatal("no vectors: ", err)
	}

	for _, v := range file.Conflicts {
		if f := wire.Conflict(v.Conflict, nil); f.Name != v.Error || failureCode(f) != v.Failure {
			t.Errorf("%s: got %s and %s", v.Conflict, f.Name, failureCode(f))
		}
	}
}

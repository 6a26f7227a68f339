package cluster

import (
	"cmp"
	"encoding/json"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

type variablesCase struct {
	Name, Error string
	Variables   map[string]string
	Config
	Keys []string
}

func TestSharedVariables(t *testing.T) {
	var vectors struct{ Cases []variablesCase }
	text, err := os.ReadFile("../../../testdata/variables.json")
	if err == nil {
		err = json.Unmarshal(text, &vectors)
	}
	if err != nil || len(vectors.Cases) == 0 {
		t.Fatalf("read the cases: %v", err)
	}

	for _, c := range vectors.Cases {
		t.Run(c.Name, func(t *testing.T) {
			for name := range vectors.Cases[0].Variables {
				t.Setenv(name, c.Variables[name])
			}
			c.check(t, Config{})

			t.Setenv("CONCORDAT_HTTP_NODES", "")
			t.Setenv("CONCORDAT_TOKEN", "")
			c.check(t, Config{Nodes: strings.Split(c.Variables["CONCORDAT_HTTP_NODES"], ","), Token: c.Variables["CONCORDAT_TOKEN"]})
		})
	}
}

func (c variablesCase) check(t *testing.T, given Config) {
	t.Helper()
	config, configErr := given.resolve()
	keys, keysErr := wire.LoadKeys(nil)
	sameKeys := slices.EqualFunc(keys, c.Keys, func(key wire.Secret, want string) bool { return key() == want })

	switch err := cmp.Or(configErr, keysErr); {
	case c.Error != "":
		if err == nil || !strings.Contains(err.Error(), c.Error) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("got the error %v, want %q", err, c.Error)
		}
	case err != nil || !reflect.DeepEqual(config, c.Config) || !sameKeys:
		t.Errorf("got %#v, %d keys and the error %v", config, len(keys), err)
	}
}

package resource_test

import (
	"testing"

	"github.com/concordat-tx/concordat/participant/resource"
)

// Several processes store the binding of one database, and a slow one may bring an outdated value.
func TestBindingOnlyRises(t *testing.T) {
	binding := func(generation uint32, term, floor uint64) resource.Binding {
		return resource.Binding{ClusterID: "c1", Generation: generation, Term: term, Floor: attempt(floor)}
	}
	stored := binding(2, 5, 10)
	for next, want := range map[resource.Binding]resource.Binding{
		binding(2, 6, 11): binding(2, 6, 11),
		binding(3, 1, 10): binding(3, 1, 10),
		binding(2, 4, 11): binding(2, 5, 11),
		binding(1, 9, 10): stored,
		binding(2, 5, 9):  stored,
	} {
		if got, err := stored.Raise(next); got != want || err != nil {
			t.Errorf("%+v: got %+v, %v; want %+v", next, got, err, want)
		}
	}

	other := resource.Binding{ClusterID: "c2", Generation: 9, Term: 9}
	if got, err := stored.Raise(other); got != stored || err == nil {
		t.Errorf("another cluster: %+v, %v", got, err)
	}
	if got, err := (resource.Binding{}).Raise(other); got != other || err != nil {
		t.Errorf("the first cluster: %+v, %v", got, err)
	}
}

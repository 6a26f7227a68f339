package caller

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
)

func TestRejectionsAreBoundedAndTakenOnce(t *testing.T) {
	var rs rejections
	long := strings.Repeat("é", 100)
	rs.add("first." + long)
	for i := range 1000 {
		rs.add(fmt.Sprint("name", i))
	}
	rs.add("second." + long)

	want := []cluster.Rejection{{Name: long, Count: 2}}
	for i := range 14 {
		want = append(want, cluster.Rejection{Name: fmt.Sprint("name", i), Count: 1})
	}
	want = append(want, cluster.Rejection{Name: "(other)", Count: 986})
	if got := rs.take(); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	if again := rs.take(); again != nil {
		t.Errorf("%v is reported twice", again)
	}
}

package rollbackcheck

import (
	"testing"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/checksum"
)

func TestIgnore(t *testing.T) {
	table := &checksum.Table{Schema: "logistics", Name: "user_session"}
	for pattern, want := range map[string]bool{
		"user_session": true, "*_session": true, "shop:user_session": true, "logistics.*": true, "shop:logistics.user_*": true,
		"session": false, "user": false, "bank:user_session": false, "public.user_session": false, "log*": false, "shop*": false,
		"user.session": false, "(": false, "": false,
	} {
		list := parseIgnores([]string{pattern})
		if got := list.match("shop", table); got != want || (len(list.unused()) == 0) != want {
			t.Errorf("%q: match = %v, unused = %q", pattern, got, list.unused())
		}
	}
}

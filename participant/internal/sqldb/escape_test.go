package sqldb

import "testing"

func TestEscapeName(t *testing.T) {
	for name, want := range map[string]string{
		"order-1 'a' café": "order-1 'a' café",
		"caf\xe9":          `caf\xe9`,
		`caf\xe9`:          `caf\\xe9`,
		"\x1b[2J\n\u202e":  `\x1b[2J\x0a\xe2\x80\xae`,
	} {
		if got := EscapeName([]byte(name)); got != want {
			t.Errorf("%q gives %s, want %s", name, got, want)
		}
	}
}

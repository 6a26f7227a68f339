package shell

import (
	"os/exec"
	"testing"
)

func TestAShellReadsTheSameWord(t *testing.T) {
	for _, word := range []string{"", "a", "Agent O'Neil", `"a" \b`, "$HOME `id` $(id)", "*", "~", "a;b|c&d", "#a", "{a,b}", "a\n", "=ls", "café"} {
		out, err := exec.Command("sh", "-c", `printf '[%s]' `+Quote(word)).Output()
		if err != nil || string(out) != "["+word+"]" {
			t.Errorf("the shell read %s as %q (error: %v)", Quote(word), out, err)
		}
	}
}

func TestPlainWordsGetNoQuotes(t *testing.T) {
	for _, word := range []string{"orders", "client/shop", "n1=10.0.0.1:7001,n2=db-2", "app@localhost"} {
		if got := Quote(word); got != word {
			t.Errorf("%s became %s", word, got)
		}
	}
}

func TestAnArgumentIsNeverTakenForAFlag(t *testing.T) {
	for argument, want := range map[string]string{"a-1": "tx abort a-1 --since 7", "a b": "tx abort 'a b' --since 7", "-a": "tx abort --since 7 -- -a"} {
		if got := Command("tx abort", argument, "--since 7"); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

package sqltext

import (
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

func rowsOf(format string, n int) string {
	rows := make([]string, n)
	for i := range rows {
		rows[i] = fmt.Sprintf(format, i)
	}
	return "VALUES " + strings.Join(rows, ", ")
}

func TestSimilarRowsNeedFewTokens(t *testing.T) {
	text := rowsOf("(%[1]d, lower('it''s %[1]d'))", 1000)
	if n := len(tokenize(text, postgres{}, inNoQuotes).tokens); n > 30 {
		t.Errorf("got %d tokens", n)
	}
}

func TestSimilarRowsHideNoSetting(t *testing.T) {
	text := rowsOf("(set_config('app.s%d', '', true))", 4)
	if got := Analyze(branch.PostgresSyntax, SQL{Text: text}).LocalSettings; len(got) != 4 {
		t.Errorf("got the settings %q", got)
	}
}

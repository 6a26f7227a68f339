package sqltext

import (
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

// words returns the names of the traits in statements.json.
func (t Traits) words() (words []string) {
	switch {
	case t.Control:
		return []string{"control"}
	case t.Notify:
		return []string{"notify"}
	case t.SessionLock:
		return []string{"session-lock"}
	}

	for word, has := range map[string]bool{
		"write": t.Write, "session": t.Session, "own-wait": t.OwnWait, "default-wait": t.DefaultWait, "advisory-lock": t.AdvisoryLock, "advisory-unlock": t.AdvisoryUnlock,
		"reads-id": t.ReadsID, "reads-sequence": t.ReadsSequence, "generates-id": t.GeneratesID, "reads-diagnostics": t.ReadsDiagnostics,
	} {
		if has {
			words = append(words, word)
		}
	}
	slices.Sort(words)
	return words
}

func (t Traits) settings() string {
	local, session := t.LocalSettings, t.SessionSettings
	if t.UnknownSetting {
		local = []string{"?"}
	}
	if t.UnknownSessionSetting {
		session = []string{"?"}
	}
	return fmt.Sprint(local, session)
}

func syntaxOf(database string) branch.Syntax {
	if database == "postgres" {
		return branch.PostgresSyntax
	}
	return branch.MySQLSyntax
}

func TestSharedCases(t *testing.T) {
	var file struct {
		Cases []struct {
			SQL                        string
			On, Traits, Local, Session []string
			Mode                       *string
		}
	}
	text, err := os.ReadFile("../../../../testdata/statements.json")
	if err == nil {
		err = json.Unmarshal(text, &file)
	}
	if err != nil || len(file.Cases) == 0 {
		t.Fatal("no cases: ", err)
	}

	for _, c := range file.Cases {
		slices.Sort(c.Traits)
		for _, database := range c.On {
			got := Analyze(syntaxOf(database), SQL{Text: c.SQL})
			if got.NeedsMode != (c.Mode != nil) {
				t.Errorf("%s, %q: NeedsMode is %t", database, c.SQL, got.NeedsMode)
			} else if got.NeedsMode {
				got = AnalyzeInMode(syntaxOf(database), *c.Mode, SQL{Text: c.SQL})
			}
			if !slices.Equal(got.words(), c.Traits) || got.settings() != fmt.Sprint(c.Local, c.Session) {
				t.Errorf("%s, %q: got %v %s, want %v %v %v", database, c.SQL, got.words(), got.settings(), c.Traits, c.Local, c.Session)
			}

			// Truncated SQL must not cause a panic.
			for end := range len(c.SQL) {
				Analyze(syntaxOf(database), SQL{Text: c.SQL[:end]})
				ParseControl(c.SQL[:end])
			}
		}
	}
}

func TestAccesses(t *testing.T) {
	var file struct {
		Cases []struct {
			SQL      string
			Accesses []Access
		}
	}
	text, err := os.ReadFile("../../../../testdata/accesses.json")
	if err == nil {
		err = json.Unmarshal(text, &file)
	}
	if err != nil || len(file.Cases) == 0 {
		t.Fatal("no cases: ", err)
	}

	for _, c := range file.Cases {
		if got := Analyze(branch.MySQLSyntax, SQL{Text: c.SQL}).Accesses; !slices.Equal(got, c.Accesses) {
			t.Errorf("%q: got %v, want %v", c.SQL, got, c.Accesses)
		}
	}
}

func TestPlainReads(t *testing.T) {
	var file struct {
		Words, Plain, Other []string
		MySQLWords          []string `json:"mysql_words"`
	}
	text, err := os.ReadFile("../../../../testdata/plain-reads.json")
	if err == nil {
		err = json.Unmarshal(text, &file)
	}
	if err != nil || len(file.Plain) == 0 || len(file.Other) == 0 {
		t.Fatal("no cases: ", err)
	}

	if !slices.Equal(harmlessWords, file.Words) || !slices.IsSorted(harmlessWords) {
		t.Errorf("the words are %v, want %v in order", harmlessWords, file.Words)
	}
	if !slices.Equal(harmlessMySQLWords, file.MySQLWords) || !slices.IsSorted(harmlessMySQLWords) {
		t.Errorf("MySQL's words are %v, want %v in order", harmlessMySQLWords, file.MySQLWords)
	}
	for _, text := range slices.Concat(file.Plain, file.Other) {
		if got := Analyze(branch.PostgresSyntax, SQL{Text: text}).PlainRead; got != slices.Contains(file.Plain, text) {
			t.Errorf("%q: PlainRead is %t", text, got)
		}
	}
}

func TestSettingsInParameters(t *testing.T) {
	for _, c := range []struct {
		args []any
		want string
	}{
		{[]any{"App.Tenant", "a", true}, "[app.tenant] []"},
		{[]any{"app.tenant", "a", false}, "[] [app.tenant]"},
		{[]any{"a'); COMMIT; --b", "a", true}, "[?] []"},
		{[]any{nil}, "[?] []"},
	} {
		if got := Analyze(branch.PostgresSyntax, SQL{"SELECT set_config($1, $2, $3)", c.args}).settings(); got != c.want {
			t.Errorf("%v: got %s, want %s", c.args, got, c.want)
		}
	}
}

func TestParseControl(t *testing.T) {
	for text, want := range map[string]Control{
		"/* x */ begin;": {Begin: true},
		"END WORK":       {Commit: true},
		"ROLLBACK":       {},
		"START TRANSACTION READ ONLY, ISOLATION LEVEL REPEATABLE READ": {Begin: true, Mode: Mode{Isolation: "REPEATABLE READ", ReadOnly: true}},
	} {
		if got, ok := ParseControl(text); !ok || got != want {
			t.Errorf("%q: got %+v, %t", text, got, ok)
		}
	}

	for _, text := range []string{"", "SELECT 1", "ROLLBACK TO a", "COMMIT AND CHAIN", "BEGIN; DELETE FROM t", "BEGIN NOT ATOMIC DO 1; END"} {
		if _, ok := ParseControl(text); ok {
			t.Errorf("%q does more than begin or end a transaction", text)
		}
	}
}

func TestIsolationInSet(t *testing.T) {
	for text, want := range map[string]string{
		"SET TRANSACTION READ ONLY, ISOLATION LEVEL SERIALIZABLE":                    "SERIALIZABLE",
		"SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE":                       "SERIALIZABLE",
		"SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ": "REPEATABLE READ",
		"SET default_transaction_isolation TO serializable":                          "SERIALIZABLE",
		"SET @@session.tx_isolation = 'REPEATABLE-READ'":                             "REPEATABLE READ",
		"SET transaction_isolation = DEFAULT":                                        "",
	} {
		for _, syntax := range []branch.Syntax{branch.PostgresSyntax, branch.MySQLSyntax} {
			if got := Analyze(syntax, SQL{Text: text}).Isolation; got != want {
				t.Errorf("%q: got %q, want %q", text, got, want)
			}
		}
	}
}

package sqltext

import (
	"encoding/json"
	"os"
	"regexp"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

// readWaitCases is sdk/testdata/read-waits.json.
type readWaitCases struct {
	Targets []struct {
		SQL                 string
		On, Targets, Tables []string
	}
	Names []struct {
		SQL               string
		From              bool
		On, Names, Others []string
	}
	Shapes     []struct{ On, SQL []string }
	MySQLPlain []string `json:"mysql_plain"`
	MySQLOther []string `json:"mysql_other"`
	Locking    []struct{ SQL, Locking string }
	Patterns   struct{ Locking, Reading, Gaps string }
	StoredCode []struct {
		SQL      string
		Accesses []Access
	} `json:"stored_code"`
}

func loadReadWaitCases(t *testing.T) (file readWaitCases) {
	text, err := os.ReadFile("../../../../testdata/read-waits.json")
	if err == nil {
		err = json.Unmarshal(text, &file)
	}
	if err != nil || min(len(file.Targets), len(file.Names), len(file.Shapes), len(file.MySQLPlain), len(file.Locking), len(file.StoredCode)) == 0 {
		t.Fatal("no cases: ", err)
	}
	return file
}

func scan(database, text string) Traits { return Analyze(syntaxOf(database), SQL{Text: text}) }

func TestTargets(t *testing.T) {
	for _, c := range loadReadWaitCases(t).Targets {
		for _, database := range c.On {
			var names, tables []string
			for _, target := range scan(database, c.SQL).Targets() {
				names, tables = append(names, target.Name), append(tables, target.Table)
			}
			if !slices.Equal(names, c.Targets) || !slices.Equal(tables, c.Tables) {
				t.Errorf("%s, %q: got %q and %q", database, c.SQL, names, tables)
			}

			for end := range len(c.SQL) { // truncated SQL must not cause a panic
				traits := scan(database, c.SQL[:end])
				traits.Targets()
				traits.Shape()
				traits.LockingForm(c.SQL[:end], "CLAUSE")
			}
		}
	}
}

func TestNames(t *testing.T) {
	for _, c := range loadReadWaitCases(t).Names {
		for _, database := range c.On {
			traits := scan(database, c.SQL)
			names := slices.Collect(traits.Names())
			for _, table := range slices.Concat(c.Names, c.Others) {
				if slices.Contains(names, table) != slices.Contains(c.Names, table) || traits.HasFrom() != c.From {
					t.Errorf("%s, %q: got %q, and HasFrom is %t", database, c.SQL, names, traits.HasFrom())
				}
			}
		}
	}
}

func TestShapes(t *testing.T) {
	for _, database := range []string{"postgres", "mysql"} {
		seen := map[Shape]string{}
		for _, group := range loadReadWaitCases(t).Shapes {
			if !slices.Contains(group.On, database) {
				continue
			}
			shape := scan(database, group.SQL[0]).Shape()
			if other, ok := seen[shape]; ok {
				t.Errorf("%s: %q has the shape of %q", database, group.SQL[0], other)
			}
			seen[shape] = group.SQL[0]

			for _, text := range group.SQL {
				if scan(database, text).Shape() != shape {
					t.Errorf("%s: %q lacks the shape of %q", database, text, group.SQL[0])
				}
			}
		}
	}
}

func TestPlainReadsInMySQL(t *testing.T) {
	file := loadReadWaitCases(t)
	for _, text := range slices.Concat(file.MySQLPlain, file.MySQLOther) {
		if got := scan("mysql", text).IsSinglePlainRead(); got != slices.Contains(file.MySQLPlain, text) {
			t.Errorf("%q: IsSinglePlainRead is %t", text, got)
		}
	}
}

func TestLockingForm(t *testing.T) {
	for _, c := range loadReadWaitCases(t).Locking {
		if got := scan("mysql", c.SQL).LockingForm(c.SQL, "CLAUSE"); got != c.Locking {
			t.Errorf("got %q, want %q", got, c.Locking)
		}
	}
}

func TestSubquery(t *testing.T) {
	for _, text := range []string{"SELECT ';'", "SELECT ';';; -- note", ";SELECT ';' /* a */"} {
		if got := scan("postgres", text).Subquery(text); got != "SELECT ';'" {
			t.Errorf("%q: got %q", text, got)
		}
	}
}

func TestGainedAccesses(t *testing.T) {
	file := loadReadWaitCases(t)
	compile := func(pattern string) *regexp.Regexp { return regexp.MustCompile("(?i)" + pattern) }
	code := branch.StoredCode{Locking: compile(file.Patterns.Locking), Reading: compile(file.Patterns.Reading), Gaps: compile(file.Patterns.Gaps)}

	for _, c := range file.StoredCode {
		traits := scan("mysql", c.SQL)
		if locks := traits.GainAccesses(code, []SQL{{Text: c.SQL}}); !slices.Equal(traits.Accesses, c.Accesses) || locks && traits.PlainRead {
			t.Errorf("%q: got %v, and PlainRead is %t", c.SQL, traits.Accesses, traits.PlainRead)
		}
	}
}

func TestMayNameSessionLock(t *testing.T) {
	for text, want := range map[string]bool{
		"SELECT PG_TRY_ADVISORY_LOCK(1)": true, "get_lock": true, "SELECT a_b, Get_Lock('a', 0)": true,
		"": false, "_lock": false, "SELECT pg_advisory_xact_lock(1), row_locked, a_": false,
	} {
		if MayNameSessionLock(text) != want {
			t.Errorf("%q: want %t", text, want)
		}
	}
}

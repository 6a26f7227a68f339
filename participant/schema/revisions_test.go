package schema_test

import (
	"crypto/sha256"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

var update = flag.Bool("update", false, "record changed routines as a new revision")

var dialects = map[string]schema.Source{"pgschema": pgschema.Current, "myschema": myschema.Current}

var (
	postgresSignature = regexp.MustCompile(`(?ms)^CREATE OR REPLACE (?:FUNCTION|PROCEDURE) (concordat\..*?)\s+(?:SET|LANGUAGE|STRICT|IMMUTABLE|STABLE|SECURITY)\s`)
	forwards          = regexp.MustCompile(`CALL (\w+)_\d+\(.*\);\nEND$`)
	numberOfProcedure = regexp.MustCompile(`_\d+$`)
)

// procedures returns those of MySQL, and then those of MariaDB.
func procedures(source schema.Source) []myschema.Procedure {
	return slices.Concat(myschema.Server{}.Procedures(source), myschema.Server{MariaDB: true}.Procedures(source))
}

// frozenLines returns what revisions.txt records about the routines: their signatures, and the identities of procedures.
func frozenLines(source schema.Source) (lines []string) {
	add := func(line string) { lines = append(lines, strings.Join(strings.Fields(line), " ")) }
	for _, match := range postgresSignature.FindAllStringSubmatch(source.Routines, -1) {
		add(match[1])
	}
	for _, procedure := range procedures(source) {
		signature, _, _ := strings.Cut(procedure.Head, "SQL SECURITY")
		add(strings.TrimPrefix(signature, "PROCEDURE "))
		add(procedure.Identity())
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}

func revisionLine(number int, source schema.Source) string {
	return fmt.Sprintf("revision %d %.8x", number, sha256.Sum256([]byte(source.Routines+source.ServerRoutines["mysql"]+source.ServerRoutines["mariadb"])))
}

// brokenPromises returns the changes in source that would fail a released library.
func brokenPromises(source schema.Source) (problems []string) {
	lines := frozenLines(source)
	for _, line := range source.Released {
		if isSignature := strings.HasPrefix(line, "concordat") && strings.Contains(line, "("); isSignature && !slices.Contains(lines, line) {
			problems = append(problems, "a released signature is gone: "+line)
		}
	}

	for _, procedure := range procedures(source) {
		isReleased := slices.ContainsFunc(source.Released, func(line string) bool { return strings.HasPrefix(line, procedure.Name+" ") })
		match := forwards.FindStringSubmatch(procedure.Body)
		isForwarder := match != nil && match[1] == numberOfProcedure.ReplaceAllString(procedure.Name, "")
		if isReleased && !isForwarder && !slices.Contains(source.Released, procedure.Identity()) {
			problems = append(problems, procedure.Name+" has changed: give the new code a name with the next number, and let this procedure call it")
		}
	}
	return problems
}

// Two databases with the same revision must have the same routines, whichever release has installed them.
func TestRevisionsAreRecorded(t *testing.T) {
	for dialect, source := range dialects {
		if problems := brokenPromises(source); len(problems) > 0 {
			t.Errorf("%s: %s", dialect, strings.Join(problems, "\n"))
			continue
		}
		if slices.Contains(source.Released, revisionLine(source.Revision, source)) {
			continue
		}
		if !*update {
			t.Errorf("%s: the routines have changed: run this test with -update", dialect)
			continue
		}

		added := slices.DeleteFunc(frozenLines(source), func(line string) bool { return slices.Contains(source.Released, line) })
		lines := slices.Concat(source.Released, []string{revisionLine(source.Revision+1, source)}, added, []string{""})
		must(t, os.WriteFile(dialect+"/revisions.txt", []byte(strings.Join(lines, "\n")), 0o644))
	}

	if pgschema.Current.Version() != myschema.Current.Version() {
		t.Error("the dialects have different versions")
	}
}

func TestChangesThatBreakALibraryAreFound(t *testing.T) {
	for _, c := range []struct {
		dialect, old, new string
		breaks            bool
	}{
		{"pgschema", "concordat.lock_key(run text)", "concordat.lock_key(run text, salt text)", true},
		{"pgschema", "Run the transaction again", "Try again", false},
		{"myschema", "connect to the primary", "use the primary", true},
		{"myschema", "concordat_end_call()", "concordat_end_call_2()", true},
		{"myschema", "-- Ends one call", "-- Finishes one call", false},
	} {
		source := dialects[c.dialect]
		if !strings.Contains(source.Routines, c.old) {
			t.Fatalf("%s lacks %q", c.dialect, c.old)
		}
		source.Routines = strings.ReplaceAll(source.Routines, c.old, c.new)
		if problems := brokenPromises(source); len(problems) > 0 != c.breaks {
			t.Errorf("%s with %q: %q", c.dialect, c.new, problems)
		}
	}
}

package myschema

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestVersionsOfMySQL(t *testing.T) {
	for want, versions := range map[pb.Finding_Level][]string{
		pb.Finding_BROKEN: {"5.7.44-log", "8.0.29", "ten"},
		pb.Finding_FINE:   {"8.0.30", "8.4.0-commercial", "8.4.99", "9.7.4"},
		pb.Finding_ADVICE: {"8.3.0", "9.6.0", "26.7.0"},
	} {
		for _, version := range versions {
			if got := (Server{}).CheckSettings(map[string]string{"version": version})[0]; got.GetLevel() != want {
				t.Errorf("%s: %v; want %s", version, got, want)
			}
		}
	}
}

func TestSupportOfMariaDB(t *testing.T) {
	for support, want := range map[Support]string{
		{"10.11.99-MariaDB-0+deb12u1", "", true}:                          "",
		{"11.8.9-MariaDB", "UTF8_IS_UTF8MB3,LOCK_ALTER_TABLE_COPY", true}: "",
		{"12.3.1-MariaDB", "LOCK_ALTER_TABLE_COPY", true}:                 "",

		{"10.6.20-MariaDB", "", true}:                      "too old",
		{"5.5.5-10.3.1-MariaDB-log", "", false}:            "too old",
		{"11.4.2-MariaDB", "LOCK_ALTER_TABLE_COPY", false}: "--allow-untested-mariadb 11.4",
		{"11.8.9-MariaDB", "LOCK_ALTER_TABLE_COPY", false}: "repeat 'concordat database setup'",
		{"11.8.9-MariaDB", "UTF8_IS_UTF8MB3", true}:        "the line old_mode = UTF8_IS_UTF8MB3,LOCK_ALTER_TABLE_COPY ",
		{"12.3.1-MariaDB", "", true}:                       "SET GLOBAL old_mode = 'LOCK_ALTER_TABLE_COPY';",
	} {
		if got := support.Problem(); !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("%v: got %q, want %q", support, got, want)
		}
	}
}

// Each server gets complete procedures in plain SQL, and both get the same signatures.
func TestBothServersGetTheSameProcedures(t *testing.T) {
	signatures := func(s Server) (list []string) {
		routines := s.routines(Current)
		if strings.Contains(routines, "/*") {
			t.Error("the routines have a block comment, which may be executable: put a server's own code into its file")
		}

		if line := regexp.MustCompile(`(?m)^ *INCLUDE .*`).FindString(routines); line != "" {
			t.Errorf("MariaDB = %v: the server's file has no block for %s", s.MariaDB, line)
		}

		for _, match := range createProcedure.FindAllStringSubmatch(routines, -1) {
			signature, _, _ := strings.Cut(match[2], "SQL SECURITY")
			list = append(list, signature)
		}
		if want := strings.Count(routines, "END//"); len(list) != want {
			t.Errorf("setup finds %d of %d procedures", len(list), want)
		}
		return slices.DeleteFunc(list, func(signature string) bool { return strings.Contains(signature, restoreConnectionID) }) // only MariaDB needs it
	}

	if mariaDB, mySQL := signatures(Server{MariaDB: true}), signatures(Server{}); !slices.Equal(mariaDB, mySQL) {
		t.Errorf("MariaDB gets\n%s\nbut MySQL gets\n%s", mariaDB, mySQL)
	}
}

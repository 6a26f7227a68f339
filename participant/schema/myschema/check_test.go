package myschema

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestSupportedVersions(t *testing.T) {
	for want, versions := range map[pb.Finding_Level][]string{
		pb.Finding_BROKEN: {"10.4.32-MariaDB", "5.5.5-10.3.1-MariaDB-log", "5.7.44-log", "8.0.29"},
		pb.Finding_FINE:   {"10.5.0-MariaDB", "10.11.19-MariaDB-0+deb12u1", "11.4.2-MariaDB", "8.0.30", "8.4.0-commercial"},
		pb.Finding_ADVICE: {"9.6.0"},
	} {
		for _, version := range versions {
			s, err := parseVersion(version)
			if got := s.CheckSettings(nil)[0]; err != nil || got.GetLevel() != want {
				t.Errorf("%s: %v, %v; want %s", version, got, err, want)
			}
		}
	}

	if _, err := parseVersion("ten"); err == nil {
		t.Error("an invalid version was accepted")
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
		return list
	}

	if mariaDB, mySQL := signatures(Server{MariaDB: true}), signatures(Server{}); !slices.Equal(mariaDB, mySQL) {
		t.Errorf("MariaDB gets\n%s\nbut MySQL gets\n%s", mariaDB, mySQL)
	}
}

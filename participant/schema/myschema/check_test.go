package myschema

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
)

func TestVersionsOfMySQL(t *testing.T) {
	for want, versions := range map[schema.Category][]string{
		schema.Blocker: {"5.7.44-log", "8.0.29", "ten"},
		schema.Passed:  {"8.0.30", "8.4.0-commercial", "8.4.99", "9.7.4"},
		schema.Other:   {"8.3.0", "9.6.0", "26.7.0"},
	} {
		for _, version := range versions {
			if got := (Server{}).CheckSettings(map[string]string{"version": version})[0]; got.Category != want {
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
	mariaDBOnly := regexp.MustCompile(restoreConnectionID + "|concordat_show_binlog_status")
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
		return slices.DeleteFunc(list, func(signature string) bool { return mariaDBOnly.MatchString(signature) })
	}

	if mariaDB, mySQL := signatures(Server{MariaDB: true}), signatures(Server{}); !slices.Equal(mariaDB, mySQL) {
		t.Errorf("MariaDB gets\n%s\nbut MySQL gets\n%s", mariaDB, mySQL)
	}
}

// Each setting is tried with a hazardous value, beside an otherwise safe configuration.
func TestSettings(t *testing.T) {
	for _, c := range []struct {
		version, variable, value string
		want                     schema.Category
	}{
		{"8.4.2", "read_only", "ON", schema.Blocker},
		{"8.4.2", "innodb_flush_log_at_trx_commit", "2", schema.Blocker},
		{"8.4.2", "binlog_format", "STATEMENT", schema.Blocker},
		{"8.4.2", "sync_binlog", "0", schema.WrongData},
		{"8.4.2", "xa_detach_on_prepare", "OFF", schema.Refused},
		{"9.7.4", "performance_schema", "OFF", schema.Other},
		{"11.8.9-MariaDB", "wsrep_on", "ON", schema.Blocker},
		{"11.8.9-MariaDB", "binlog_alter_two_phase", "ON", schema.WrongData},
	} {
		server, _ := ParseVersion(c.version)
		variables := map[string]string{
			"version": c.version, "log_bin": "ON", "sync_binlog": "1", "binlog_format": "MIXED", "innodb_flush_log_at_trx_commit": "1",
			"xa_detach_on_prepare": "ON", "performance_schema": "ON", "performance_schema_max_thread_instances": "-1",
		}
		hazards := func() schema.Findings {
			return server.CheckSettings(variables).In(schema.Blocker, schema.WrongData, schema.Refused, schema.Other)
		}
		if found := hazards(); len(found) > 0 {
			t.Errorf("%s with safe settings: %v", c.version, found)
		}

		variables[c.variable] = c.value
		if found := hazards(); len(found) != 1 || found[0].Subject != c.variable || found[0].Category != c.want {
			t.Errorf("%s = %s: want %s, got %v", c.variable, c.value, c.want, found)
		}
	}
}

// A check passes only if the account can see all objects, so a grant on another database must not count.
func TestGrantsOnADatabase(t *testing.T) {
	for grants, want := range map[string]bool{
		"GRANT ALL PRIVILEGES ON *.* TO `a`@`%`":                                  true,
		"GRANT SELECT, TRIGGER ON `my_bank`.* TO `a`@`%`":                         true,
		"GRANT TRIGGER ON `my\\_bank`.* TO `a`@`%`":                               true,
		"GRANT TRIGGER ON `my%`.* TO `a`@`%`":                                     true,
		"GRANT SELECT ON `my_bank`.* TO `a`@`%`":                                  false,
		"GRANT TRIGGER ON `my_bank2`.* TO `a`@`%`":                                false,
		"GRANT TRIGGER ON `my\\%`.* TO `a`@`%`":                                   false,
		"GRANT TRIGGER ON `my_bank`.`item` TO `a`@`%`":                            false,
		"GRANT TRIGGER ON `my%`.* TO `a`@`%`\nGRANT SELECT ON `my_bank`.* TO `a`": false,
		"GRANT TRIGGER ON *.* TO `a`@`%`\nREVOKE TRIGGER ON `my_bank`.* FROM `a`": false,
	} {
		if got := parseGrants(strings.Split(grants, "\n"), "my_bank").database.any("TRIGGER"); got != want {
			t.Errorf("%s: got %v", grants, got)
		}
	}
}

// A quoted name may be that of a table which cannot roll back, and a string may be executed.
func TestOnlyCommentsAreRemovedFromCode(t *testing.T) {
	const quoted = "INSERT INTO `other`.`log` VALUES ('-- a', \"/* b */\")"
	if got := withoutComments(quoted + "/* c */"); got != quoted+" " {
		t.Errorf("got %q", got)
	}
}

package arch

import (
	"path"
	"regexp"
	"strings"
	"testing"
)

var (
	// commandLine matches a program that pages give credentials to, with its arguments. Variables that are assigned before
	// it, and its standard input, do not appear in ps.
	commandLine = regexp.MustCompile(`(?m)(?:^|[\s(])(?:concordat|env|sudo|ssh|curl|kubectl|helm|psql|pg_\w+|mariadb[\w-]*|mysql\w*) [^<#\n]*`)
	// secretArgument matches a password in a DSN or an option, a variable that is named like a secret, and a DSN passed through env.
	secretArgument = regexp.MustCompile(`\w:[^\s/:@]+@|password=|--from-literal|\$\{?\w*(TOKEN|PASSWORD|SECRET|KEYS)| \w+_DSN=`)

	// usesSearchPath matches psql, and SQL with an unqualified name of PostgreSQL's catalog.
	usesSearchPath = regexp.MustCompile(`\bpsql |\b(SELECT|FROM) pg_\w+([^\w.]|$)`)
	setsSearchPath = regexp.MustCompile(`search_path ?= ?pg_catalog`)

	indentedCode = regexp.MustCompile(`(?m)^ {4,}[a-z$].*`)
)

// unsafeToPaste finds secrets on a command line and, in the administrator's pages, SQL that trusts the search path.
func unsafeToPaste(s *source) (found []string) {
	prose := codeBlock.ReplaceAllString(s.text, "")
	snippets := append(codeBlock.FindAllString(s.text, -1), indentedCode.FindAllString(prose, -1)...)
	for _, span := range codeSpan.FindAllStringSubmatch(prose, -1) {
		snippets = append(snippets, span[1])
	}

	for _, code := range snippets {
		for _, command := range commandLine.FindAllString(strings.ReplaceAll(code, "\\\n", ""), -1) {
			if secretArgument.MatchString(command) {
				found = append(found, "a secret on the command line: "+command)
			}
		}

		use := usesSearchPath.FindStringIndex(code)
		if use != nil && path.Dir(s.path) == "docs/operate" && !setsSearchPath.MatchString(code[:use[0]]) {
			found = append(found, "set search_path to pg_catalog first, or qualify every name: "+code)
		}
	}
	return found
}

func TestPagesAreSafeToPaste(t *testing.T) {
	for _, s := range sources(t) {
		if path.Ext(s.path) == ".md" {
			for _, problem := range unsafeToPaste(s) {
				t.Errorf("%s: %s", s.path, problem)
			}
		}
	}

	for _, bad := range []string{
		"concordat database drain -- \\\n  env CONCORDAT_ADMIN_DSN=\"$SECOND\" concordat database drain",
		`concordat dev --mysql 'bank=root:secret@tcp(db)/bank'`,
		`curl -H "Authorization: Bearer $TOKEN" https://node`,
		`psql "$BLUE" -c "SELECT format('%s', 1)"`,
		`SELECT gid FROM pg_prepared_xacts`,
	} {
		if found := unsafeToPaste(&source{path: "docs/operate/maintenance.md", text: "```sh\n" + bad + "\n```"}); len(found) != 1 {
			t.Errorf("in %q the check finds %q", bad, found)
		}
	}
}

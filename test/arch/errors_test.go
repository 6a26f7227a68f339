package arch

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	errorsPage = "docs/reference/errors.md"
	errorName  = `([a-z][a-z0-9-]+)`
)

var (
	raisesErrors = regexp.MustCompile(`^(sdk/go/.*\.go|sdk/java/.*/src/main/.*\.java|sdk/python/src/.*\.py|sdk/typescript/src/.*\.ts|participant/schema/(pg|my)schema/.*\.sql)$`)

	// nameInCode matches a name in brackets at the end of a string, and the ways in which Go passes a name by itself.
	nameInCode = []*regexp.Regexp{
		regexp.MustCompile(` \[` + errorName + `\]["'\\` + "`]"),
		regexp.MustCompile(`\b(?:named|namedText|refuse)\(\s*"` + errorName + `"`), // TypeScript
		regexp.MustCompile(`\bProblem\(\s*"` + errorName + `"`),                    // Python
		regexp.MustCompile(`(?:\b(?:Errorf|(?:Set)?RollbackOnly|HoldLost|Exhaustion)\(|Error\{(?:Error)?Name: |Failure\{Name: |err\.Name = )"` + errorName + `"`),
	}
	nameInJava    = regexp.MustCompile(`(?:\b(?:ErrorNames\.\w+|named|refuse|failUnlessFailed|forbidSuccess|warnOnce|(?:markR|r)ollbackOnly|exhausted|namedConflict|InvalidHeader)\(\s*|ERROR_NAME = )"` + errorName + `"`)
	nameInHeading = regexp.MustCompile(`(?m)^### ` + errorName + `$`)
	sqlState      = regexp.MustCompile(`\b(YC\d{3})\b`)
)

// A user who has an error's name or SQLSTATE must find it in the reference, and the reference lists no others.
func TestErrorNamesMatchTheReference(t *testing.T) {
	inCode, onPage := map[string]string{}, map[string]string{} // the values are paths
	for _, s := range sources(t) {
		collect := func(found map[string]string, patterns ...*regexp.Regexp) {
			for _, pattern := range patterns {
				for _, match := range pattern.FindAllStringSubmatch(s.text, -1) {
					found[match[1]] = s.path
				}
			}
		}

		if s.path == errorsPage {
			collect(onPage, nameInHeading, sqlState)
		} else if raisesErrors.MatchString(s.path) && !s.test() {
			collect(inCode, nameInCode...)
			collect(inCode, sqlState)
			if strings.HasSuffix(s.path, ".java") {
				collect(inCode, nameInJava)
			}
		}
	}

	if len(inCode) == 0 {
		t.Fatal("the code has no names")
	}
	for _, name := range slices.Sorted(maps.Keys(inCode)) {
		if onPage[name] == "" {
			t.Errorf("%s raises %s, which %s lacks", inCode[name], name, errorsPage)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(onPage)) {
		if inCode[name] == "" {
			t.Errorf("%s lists %s, which no library or routine raises", errorsPage, name)
		}
	}
}

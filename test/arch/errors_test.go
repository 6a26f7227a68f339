package arch

import (
	"cmp"
	"fmt"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// A user who searches for an error must find it on errorsPage. An author places each message in the entry that explains
// it, by quoting its first words, and -update replaces that quote with the full text from the source.
//
// Errors are made in too many ways to follow them all: by helpers, from constants, in responses and in warnings. So the
// test looks at every string of the libraries and the routines, and takes each that reads like a sentence for a message.
const errorsPage = "docs/reference/errors.md"

var (
	messageSource = regexp.MustCompile(`^(sdk/go/.*\.go|sdk/java/.*/src/main/.*\.java|sdk/python/src/.*\.py|sdk/typescript/src/.*\.ts|participant/schema/.*\.sql)$`)

	// These match the code just before a string.
	beforeError    = regexp.MustCompile(`(?i)(\b(\w*(error|errorf|exception|rollbackonly|refuse|forbid\w*)|errors\.new|panic|fail\w*|printf|warn|warning|emitwarning)\(([\w." -]+,)?|message\w* ?[:=]+|raise)\s*$`)
	beforeDebugLog = regexp.MustCompile(`(Level\.(DEBUG|TRACE),|\.debug\()\s*$`)
	beforePattern  = regexp.MustCompile(`(Pattern\.compile|\bre\.search)\(\s*$`)

	englishWord = regexp.MustCompile(`^\(?[A-Za-z][a-z']*[,;:.)]*$`)
	// sqlText matches a statement, a pattern for statements, and the list of the functions that a plain read may call.
	sqlText = regexp.MustCompile(`^\s*(SELECT|SET|CALL|DECLARE) |\w\|\w|^\s*abs all and any `)

	// preamble matches what comes before a message's own words: the usual prefixes, computed parts and punctuation.
	preamble = regexp.MustCompile(`^(\s+|concordat:|transaction …:|\S*…\S*|[,;:.)]+\s)*`)

	leadingPunctuation = regexp.MustCompile(`^[,;:.)]+\s`)

	quoteLine = regexp.MustCompile(`(?m)^    (\S.*)$`)
	sqlState  = regexp.MustCompile(`\bYC\d{3}\b`)
)

// isMessage reports whether a user may get this literal of s as an error or a warning, or as the cause within one.
func isMessage(s *source, l *literal) bool {
	before := codeBefore(s, l)
	if beforeDebugLog.MatchString(before) || beforePattern.MatchString(before) {
		return false
	}

	english := len(slices.DeleteFunc(words(l.text), func(word string) bool { return !englishWord.MatchString(word) }))
	return english >= 4 && !sqlText.MatchString(l.text) || english >= 2 && beforeError.MatchString(before)
}

func codeBefore(s *source, l *literal) string { return s.text[max(0, l.offset-100):l.offset] }

// words splits a message or a quote, without its preamble.
func words(text string) []string {
	return strings.Fields(preamble.ReplaceAllString(text, ""))
}

// startsWith reports whether a message starts with a quote. A quote may fill a gap with one word, such as a constant's value.
func startsWith(message, quote []string) bool {
	if len(quote) == 0 || len(quote) > len(message) {
		return false
	}
	for i, word := range quote {
		isLast := i == len(quote)-1
		if word != message[i] && !strings.Contains(message[i], gap) && (!isLast || word != strings.TrimRight(message[i], ",;:.")) {
			return false
		}
	}
	return true
}

// identifies reports whether a quote with which a message starts is long enough to tell it from others.
func identifies(quote, message []string) bool {
	rest := words(strings.Join(message[len(quote):], " "))
	return len(quote) >= 4 || len(rest) == 0
}

// compareWithPage returns the messages and SQLSTATEs of files that the page lacks, and those of the page that no file has.
func compareWithPage(page string, files []*source) (problems []string) {
	var quotes [][]string
	unused := map[int]string{}
	for i, match := range quoteLine.FindAllStringSubmatch(page, -1) {
		quotes = append(quotes, words(match[1]))
		unused[i] = match[1]
	}

	var states []string
	for _, s := range files {
		literals, err := syntaxes[path.Ext(s.path)].literals(s.text)
		if err != nil {
			problems = append(problems, fmt.Sprintf("%s: the scanner of literals_test.go cannot read this file: %v", s.path, err))
		}

		for _, l := range literals {
			states = append(states, sqlState.FindAllString(l.text, -1)...)

			message := words(l.text)
			isQuoted := false
			for i, quote := range quotes {
				if startsWith(message, quote) {
					delete(unused, i)
					isQuoted = isQuoted || identifies(quote, message)
				}
			}
			if !isQuoted && isMessage(s, l) {
				line := 1 + strings.Count(s.text[:l.offset], "\n")
				problems = append(problems, fmt.Sprintf("%s:%d: the page lacks the message %q", s.path, line, l.text))
			}
		}
	}

	for _, quote := range unused {
		problems = append(problems, fmt.Sprintf("no message starts with the quote %q", quote))
	}
	for _, state := range slices.Concat(states, sqlState.FindAllString(page, -1)) {
		if !slices.Contains(states, state) || !strings.Contains(page, state) {
			problems = append(problems, fmt.Sprintf("the SQLSTATE %s must be both in the code and on the page", state))
		}
	}
	slices.Sort(problems)
	return slices.Compact(problems)
}

// completeQuotes replaces each quote on the page with the full text of the messages that resemble it most. That also
// updates a message whose end was reworded. A quote that no message resembles stays, for compareWithPage to report.
func completeQuotes(page string, files []*source) string {
	lines := quoteLine.FindAllString(page, -1)
	quotes := make([][]string, len(lines))
	for i, line := range lines {
		quotes[i] = words(line)
	}

	replacements := map[string][]string{} // by the line that they replace
	for _, s := range files {
		literals, _ := syntaxes[path.Ext(s.path)].literals(s.text) // compareWithPage reports the error
		for _, l := range literals {
			if beforePattern.MatchString(codeBefore(s, l)) {
				continue
			}

			full := "    " + strings.Join(strings.Fields(leadingPunctuation.ReplaceAllString(l.text, "")), " ")
			closest := slices.Index(lines, full)
			if closest < 0 {
				closest = closestQuote(quotes, words(l.text))
			}
			if closest >= 0 {
				replacements[lines[closest]] = append(replacements[lines[closest]], full)
			}
		}
	}

	return quoteLine.ReplaceAllStringFunc(page, func(line string) string {
		slices.Sort(replacements[line])
		return cmp.Or(strings.Join(slices.Compact(replacements[line]), "\n"), line)
	})
}

// closestQuote returns the index of the quote that shares the longest start with a message, or -1 if none identifies it.
// Of two such quotes, it prefers the shorter.
func closestQuote(quotes [][]string, message []string) int {
	closest := -1
	longest := 0
	for i, quote := range quotes {
		shared := 0
		for shared < len(quote) && startsWith(message, quote[:shared+1]) {
			shared++
		}

		fits := shared >= 4 || shared > 0 && shared == len(quote) && identifies(quote, message)
		if fits && (shared > longest || shared == longest && len(quote) < len(quotes[closest])) {
			closest = i
			longest = shared
		}
	}
	return closest
}

func TestQuotesAreCompleted(t *testing.T) {
	files := []*source{{path: "a.ts", text: `fail("the moon is full; wait a day"); fail("the sun has set, so wait");`}}
	const want = "# Moon\n    the moon is full; wait a day\n# Sun\n    the sun has set, so wait\n    the sky is gone"
	for _, page := range []string{want, "# Moon\n    the moon is full\n# Sun\n    the sun has set, so sleep\n    the sky is gone"} {
		if got := completeQuotes(page, files); got != want {
			t.Errorf("%q became %q", page, got)
		}
	}
}

func TestEveryErrorIsQuoted(t *testing.T) {
	var page string
	var files []*source
	for _, s := range sources(t) {
		if s.path == errorsPage {
			page = s.text
		} else if messageSource.MatchString(s.path) && !s.test() {
			files = append(files, s)
		}
	}

	if completed := completeQuotes(page, files); *update {
		page = completed
		if err := os.WriteFile(root+"/"+errorsPage, []byte(page), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if completed != page {
		t.Errorf("%s does not have the current text of every message: run 'go test ./test/arch -update'", errorsPage)
	}

	if problems := compareWithPage(page, files); len(problems) > 0 {
		t.Errorf("%s does not match the code:\n\n%s\n\n%s", errorsPage, strings.Join(problems, "\n"), howToQuote)
	}
}

const howToQuote = `Quote the start of each message in the entry with its cause and remedy, on a line that is indented by four spaces.
Quote at least four words, with … for a computed part. If another library has the same error, use its words.
Then run 'go test ./test/arch -update', which completes the quotes.`

var (
	// optOut matches a remedy that takes work out of the transaction.
	optOut = regexp.MustCompile(`(?i)concordat\.(outside|lenient|ignore)\b|\boutside\(\)|as outside work|"OUTSIDE": True|BEAN\.enabled=false|` +
		`incoming(=|: | to )['"]?(ignore|accept|concordat\.accept)|suspension=commit-alone`)
	priceOfOptOut = regexp.MustCompile(`commits? (independently|outside the transaction)|survive a rollback`)
)

// Users follow the first remedy that makes an error go away. One that gives up atomicity must come last, and say so.
func TestOptOutsComeLast(t *testing.T) {
	found := 0
	for _, s := range sources(t) {
		if !messageSource.MatchString(s.path) || s.test() {
			continue
		}

		literals, _ := syntaxes[path.Ext(s.path)].literals(s.text) // TestEveryErrorIsQuoted reports the error
		for _, l := range literals {
			advice, _, _ := strings.Cut(l.text, ". This is logged once")
			sentences := strings.Split(advice, ". ")
			first := slices.IndexFunc(sentences, optOut.MatchString)
			if first < 0 {
				continue
			}

			found++
			for _, sentence := range sentences[first:] {
				if !priceOfOptOut.MatchString(sentence) {
					t.Errorf("%s: put the remedy that leaves the transaction last, and say what will then commit independently: %q", s.path, l.text)
				}
			}
		}
	}
	if found == 0 {
		t.Error("optOut matches no message")
	}
}

// Each usual way to make an error, in each language, fails the test until the page quotes it.
func TestNewErrorsAreFound(t *testing.T) {
	const quote = "the moon is full"
	for name, examples := range map[string][]string{
		"sdk/go/a.go": {
			`return errors.New("concordat: the moon is full")`,
			`return fmt.Errorf("%w: the moon is %.3q; wait", err, phase)`,
			"const text = `the moon is full`",
			`advice := "the moon is full; wait"`,
			"r := '\"'; reply(400, \"the moon \"+\n\t// it's \"late\n\t\"is \"+m.Phase(\"now\")+\", so wait a day\")",
		},
		"sdk/java/core/src/main/java/A.java": {
			`throw run.refuse("the moon" + " is full");`,
			`LOG.log(Level.WARNING, "transaction {0}: the moon is full", id);`,
			`String text = late ? "late" : "the " + sky.body(0) + " is full, so wait";`,
			"String text = \"\"\"\n  the moon is full\n  \"\"\";",
		},
		"sdk/python/src/a.py": {
			"raise state.forbid(\n  f\"the {names['body']!r} \"  # it's late\n  'is full'\n)",
			`logger.warning("transaction %s: the moon is full", id)`,
			"TEXT = \"\"\n\"\"\"A docstring is no message.\"\"\"\nOTHER = \"\"\"the moon is full\"\"\"",
		},
		"sdk/typescript/src/a.ts": {
			"throw new TypeError(`the ${name({ a })} is ` + 'full');",
			"const text = `${late ? `the moon is full` : ''}`;",
			`const quotes = /["'(]/; return { refusal: "the moon is full" };`,
		},
		"participant/schema/a.sql": {
			`RAISE 'concordat: the % is full, so it''s late', body; -- it's late`,
			`SET problem = CONCAT('concordat: ', 'the moon ' || 'is full');`,
		},
	} {
		if !messageSource.MatchString(name) {
			t.Errorf("the test would not read %s", name)
		}
		for _, code := range examples {
			files := []*source{{path: name, text: code}}
			if found := compareWithPage("", files); len(found) != 1 || !strings.Contains(found[0], "lacks the message") {
				t.Errorf("in %s, the check finds %q", code, found)
			}
			if found := compareWithPage("    "+quote, files); len(found) != 0 {
				t.Errorf("although the page quotes %s, the check finds %q", code, found)
			}
		}
	}
}

func TestComparisonWithErrorsPage(t *testing.T) {
	const full = `throw new Error("the moon is full; wait");`
	for _, c := range []struct{ name, page, code, want string }{
		{"a short error", "", `throw new Error("full moon");`, "lacks the message"},
		{"a short quote", "    the moon is", full, "lacks the message"},
		{"prose is no quote", "If the moon is full, wait.", full, "lacks the message"},
		{"a removed message", "    the moon is full\n    the moon is new", full, "no message starts"},
		{"a quote from the middle", "    the moon is full\n    moon is full; wait", full, "no message starts"},
		{"a new SQLSTATE", "", `state = "YC999";`, "YC999"},
		{"a removed SQLSTATE", "YC999", "", "YC999"},
		{"a file that the scanner misreads", "", `f(;`, "cannot read"},
		{"a comment", "", `// throw new Error("the moon is full");`, ""},
	} {
		found := compareWithPage(c.page, []*source{{path: "a.ts", text: c.code}})
		if len(found) > 1 || (len(found) == 0) != (c.want == "") || !strings.Contains(strings.Join(found, ""), c.want) {
			t.Errorf("%s: the check finds %q, want %q", c.name, found, c.want)
		}
	}
}

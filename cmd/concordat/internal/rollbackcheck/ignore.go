package rollbackcheck

import (
	"regexp"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/checksum"
)

// ignoreList has the patterns of --ignore, each [PARTICIPANT:][SCHEMA.]TABLE.
type ignoreList []*ignorePattern

type ignorePattern struct {
	text        string
	participant string // empty for any
	table       *regexp.Regexp
	hasSchema   bool
	used        atomic.Bool
}

func parseIgnores(texts []string) (list ignoreList) {
	for _, text := range texts {
		participant, table, found := strings.Cut(text, ":")
		if !found {
			participant = ""
			table = text
		}
		expression := "^" + strings.ReplaceAll(regexp.QuoteMeta(table), `\*`, ".*") + "$"
		list = append(list, &ignorePattern{text: text, participant: participant, table: regexp.MustCompile(expression), hasSchema: strings.Contains(table, ".")})
	}
	return list
}

// match reports whether a table is ignored, and marks the patterns that match it as used.
func (l ignoreList) match(participant string, t *checksum.Table) (ignored bool) {
	for _, p := range l {
		// Only a pattern with a schema is compared with it. Otherwise "log*" would hide the whole schema "logistics".
		names := []string{t.Name}
		if p.hasSchema {
			names = append(names, t.Schema+"."+t.Name)
		}

		inDatabase := p.participant == "" || p.participant == participant
		if inDatabase && slices.ContainsFunc(names, p.table.MatchString) {
			p.used.Store(true)
			ignored = true
		}
	}
	return ignored
}

func (l ignoreList) unused() (texts []string) {
	for _, p := range l {
		if !p.used.Load() {
			texts = append(texts, p.text)
		}
	}
	return texts
}

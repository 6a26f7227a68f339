package sdk

import (
	"slices"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/sdk/transcript"
)

const (
	endOfRead  = `"CALL concordat.end_read_only_branch()", "COMMIT"`
	swappedEnd = `"COMMIT", "CALL concordat.end_read_only_branch()"`
)

var swappedInGo = fault{name: "a branch that only read commits before its check",
	edits: before(postgresFile, "return p.keep(ctx, closing, "+endOfRead, "return p.keep(ctx, closing, "+swappedEnd+")")}

var swappedElsewhere = map[string]seededBug{
	"java":       {"sdk/java/concordat-core/src/main/java/io/github/concordattx/internal/branch/Postgres.java", endOfRead, swappedEnd},
	"python":     {"packages/concordat/_internal/branch/postgres.py", endOfRead, swappedEnd},
	"typescript": {"node_modules/concordat/dist/branch/postgres.js", endOfRead, swappedEnd},
}

// The swap changes neither the number of round trips nor the statements in each.
func TestSwappedStatementsAreFound(t *testing.T) {
	if !selected(Postgres) {
		t.Skip("runs on PostgreSQL")
	}
	faulty := map[string]string{"go": "faulty"}
	for _, language := range languageNames() {
		if language == "go" {
			registerFaulty(t)
		} else {
			faulty[language] = buildWithBug(t, language, swappedElsewhere[language])
		}
	}
	t.Parallel()

	s := readTranscripts(t)
	s.install(t, Postgres)
	f := s.files[slices.IndexFunc(s.files, func(f *transcript.File) bool { return f.Name == "read-only-branch" })]
	for _, language := range languageNames() {
		t.Run(language, func(t *testing.T) {
			st := s.newStage(t, faulty[language], plainVariants[language], Postgres, "SEEDED_FAULT="+swappedInGo.name)
			r := &recorder{T: t}
			Concurrently(1, func(int) { s.compare(r, f, language, Postgres, st.record(r, f)) })
			if symptom := "COMMIT; CALL concordat.end_read_only_branch()"; !strings.Contains(r.messages(), symptom) {
				t.Errorf("the transcript does not report %q, but:\n%s", symptom, r.messages())
			}
		})
	}
}

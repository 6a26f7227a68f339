package sdk

import (
	"slices"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/sdk/transcript"
)

const (
	onePhaseEnd = `"CALL concordat.allow_one_phase_commit()", "COMMIT"`
	swappedEnd  = `"COMMIT", "CALL concordat.allow_one_phase_commit()"`
)

var swappedInGo = fault{name: "a one-phase commit precedes its check",
	edits: before(postgresFile, "return p.keep(ctx, closing, "+onePhaseEnd, "return p.keep(ctx, closing, "+swappedEnd+")")}

var swappedElsewhere = map[string]seededBug{
	"java":       {"sdk/java/concordat-core/src/main/java/io/github/concordattx/internal/branch/Postgres.java", onePhaseEnd, swappedEnd},
	"python":     {"packages/concordat/_internal/branch/postgres.py", onePhaseEnd, swappedEnd},
	"typescript": {"node_modules/concordat/dist/branch/postgres.js", onePhaseEnd, swappedEnd},
}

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
	f := s.files[slices.IndexFunc(s.files, func(f *transcript.File) bool { return f.Name == "one-phase-commit" })]
	for _, language := range languageNames() {
		t.Run(language, func(t *testing.T) {
			st := s.newStage(t, faulty[language], plainVariants[language], Postgres, "SEEDED_FAULT="+swappedInGo.name)
			r := &recorder{T: t}
			Concurrently(1, func(int) { s.compare(r, f, language, Postgres, st.record(r, f)) })
			if symptom := "COMMIT; CALL concordat.allow_one_phase_commit()"; !strings.Contains(r.messages(), symptom) {
				t.Errorf("the transcript does not report %q, but:\n%s", symptom, r.messages())
			}
		})
	}
}

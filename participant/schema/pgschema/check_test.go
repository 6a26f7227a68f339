package pgschema

import (
	"errors"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestOldVersionsAreRefused(t *testing.T) {
	if err := errors.Join(checkSettings(130014, 200, false)...); err == nil || !strings.Contains(err.Error(), "PostgreSQL 13 is too old") {
		t.Error(err)
	}
	if err := errors.Join(checkSettings(140000, 200, false)...); err != nil {
		t.Error(err)
	}
}

func TestDoctorWarnsOfAnUntestedVersion(t *testing.T) {
	for version, want := range map[string]pb.Finding_Level{
		"14.20":                         pb.Finding_FINE,
		"18.1 (Debian 18.1-1.pgdg12+2)": pb.Finding_FINE,
		"19beta2":                       pb.Finding_ADVICE,
		"20.0":                          pb.Finding_ADVICE,
	} {
		var f sqlbranch.Findings
		if checkTestedVersion(version, &f); len(f) != 1 || f[0].GetLevel() != want {
			t.Errorf("%s: want %v, got %v", version, want, f)
		}
	}
}

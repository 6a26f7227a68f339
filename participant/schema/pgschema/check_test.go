package pgschema

import (
	"errors"
	"strings"
	"testing"
)

func TestOldVersionsAreRefused(t *testing.T) {
	if err := errors.Join(checkSettings(130014, 200, false)...); err == nil || !strings.Contains(err.Error(), "PostgreSQL 13 is too old") {
		t.Error(err)
	}
	if err := errors.Join(checkSettings(140000, 200, false)...); err != nil {
		t.Error(err)
	}
}

// Package seeded is imported by the patched copies of the Go library with which the suite proves itself.
// It is not public: its API may change in any release.
package seeded

import (
	"os"
	"strings"
	"sync"
)

var name = os.Getenv("SEEDED_FAULT")

// Is reports whether this process has the fault.
func Is(fault string) bool { return fault == name }

// Once is for a fault that happens only once.
var Once sync.Once

// Contains is for a patch of a file that does not import strings.
var Contains = strings.Contains

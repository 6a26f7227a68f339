package concordat

import (
	"os"
	"strings"
	"testing"
)

// The adapters of gRPC, gin and Echo show that the public API is enough to write one.
func TestAdaptersImportNothingInternal(t *testing.T) {
	for _, name := range []string{"concordatgrpc/grpc.go", "concordatgin/gin.go", "concordatecho/echo.go"} {
		text, err := os.ReadFile(name)
		must(t, err)
		equal(t, name+" imports an internal package", strings.Contains(string(text), "/internal/"), false)
	}
}

func TestOnlyTheStandardLibraryIsNeeded(t *testing.T) {
	text, err := os.ReadFile("go.mod")
	must(t, err)
	equal(t, "go.mod requires a module", strings.Contains(string(text), "require"), false)
}

package concordat

import (
	"os"
	"strings"
	"testing"
)

// The gRPC, gin and Echo adapters prove that an adapter can be written with only the public API.
func TestAdaptersImportNothingInternal(t *testing.T) {
	for _, name := range []string{"concordatgrpc/grpc.go", "concordatgin/gin.go", "concordatecho/echo.go", "concordatecho5/echo.go"} {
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

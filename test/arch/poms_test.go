package arch

import (
	"encoding/xml"
	"os"
	"path/filepath"
	"testing"
)

// Any dependency that an application inherits can change its versions, and a published POM cannot be corrected.
// TestGradle in test/sdk shows the effect.
func TestPOMsPassOnNoDependency(t *testing.T) {
	modules, _ := filepath.Glob("../../sdk/java/*/pom.xml")
	if len(modules) == 0 {
		t.Fatal("the Java library has no modules")
	}

	for _, file := range append(modules, "../../sdk/java/pom.xml") {
		var pom struct {
			Dependencies []struct {
				Group    string `xml:"groupId"`
				Artifact string `xml:"artifactId"`
				Scope    string `xml:"scope"`
				Optional bool   `xml:"optional"`
			} `xml:"dependencies>dependency"`
		}
		text, err := os.ReadFile(file)
		if err == nil {
			err = xml.Unmarshal(text, &pom)
		}
		if err != nil {
			t.Fatal(err)
		}

		for _, d := range pom.Dependencies {
			isInherited := !d.Optional && d.Scope != "provided" && d.Scope != "test"
			if isInherited && d.Group != "io.github.concordat-tx" {
				t.Errorf("%s passes %s on to applications: make it optional or provided, or shade it", file, d.Artifact)
			}
		}
	}
}

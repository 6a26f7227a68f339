package sdk

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var gradle = flag.String("gradle", "", "the program for TestGradle, version 9.1 or newer; empty skips that test")

// gradleBuild resolves an application's dependencies without and with the line of the library's page.
const gradleBuild = `plugins { id 'java' }
repositories { mavenCentral(); mavenLocal { content { includeGroup 'io.github.concordat-tx' } } }
dependencies { %s }

def library = configurations.implementation.dependencies.toList()
def resolve = { list ->
    def configuration = configurations.detachedConfiguration(*list)
    configuration.attributes.attribute(Usage.USAGE_ATTRIBUTE, objects.named(Usage, Usage.JAVA_RUNTIME))
    configuration.incoming.resolutionResult.allDependencies.collect { it.selected.id.displayName }.toSet()
}

for (boot in ['3.4.4', '3.5.16', '4.0.0']) {
    def application = [
        dependencies.platform("org.springframework.boot:spring-boot-dependencies:$boot"),
        dependencies.create('org.springframework.boot:spring-boot-starter-web'),
        dependencies.create('org.springframework.boot:spring-boot-starter-jdbc'),
    ]
    def added = resolve(application + library) - resolve(application)
    assert added.collect { it.split(':')[1] }.sort() == ['concordat-core', 'concordat-spring-boot-starter']
}
`

// Unlike Maven, Gradle chooses the highest version that any POM names. The starter must add only the library's two jars.
func TestGradle(t *testing.T) {
	if *gradle == "" {
		t.Skip("runs with -gradle")
	}
	must(t, InstallJavaLibrary())

	page, err := os.ReadFile(filepath.Join(Root(), "sdk/java/README.md"))
	must(t, err)
	line := regexp.MustCompile(`implementation\(".*"\)`).Find(page)

	dir := t.TempDir()
	must(t, os.WriteFile(filepath.Join(dir, "settings.gradle"), nil, 0o600))
	must(t, os.WriteFile(filepath.Join(dir, "build.gradle"), fmt.Appendf(nil, gradleBuild, line), 0o600))
	must(t, Command(dir, *gradle, "--quiet", "--no-daemon", "help"))
}

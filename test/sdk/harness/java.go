package harness

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/concordat-tx/concordat/test/support/skip"
)

var OldestSpring = flag.Bool("oldest-spring", false, "run every variant of Java on the oldest Spring Boot that the starter supports")

// QuickJVM makes a JVM start sooner and use less processor time in a short test.
var QuickJVM = []string{"-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"}

func init() {
	const withSpring, noSpring = "Spring takes the connections", "the variant does not use Spring"
	const hook, noHooks = "L7/the framework's own hook*", "JDBC has no hooks"
	withTemplates := Skip{"JDBC/*": withSpring, "Spring/Hibernate*": "the variant does not use Hibernate"}
	Languages["java"] = Language{
		Build: buildJava,
		Variants: append([]Variant{
			{Name: "jdbc+servlet+httpclient", Main: true, On: []Engine{MySQL, Postgres, MariaDB}, Skip: Skip{"Spring/*": noSpring, hook: noHooks}},
			{Name: "jdbc+servlet+httpclient", On: []Engine{Pgbouncer}, Skip: Skip{
				"Spring/*": noSpring, hook: noHooks,
				"L1/outside a run the pool works as before": "the driver sets the isolation level for the session, which pgbouncer does not keep",
				"L17/advice: move every writer*":            "its ordinary writer sets the isolation level for the session too",
			}},
			{Name: "jpa+resttemplate", On: []Engine{Postgres}, Skip: Skip{"JDBC/*": withSpring}},
			{Name: "jdbctemplate+restclient", Main: true, On: []Engine{Postgres, MySQL, MariaDB}, Skip: withTemplates},
			{Name: "jdbctemplate+webclient", On: []Engine{Postgres}, Skip: withTemplates},
			{Name: "boot3+jpa+feign", On: []Engine{MySQL, MariaDB}, Skip: Skip{
				"JDBC/*": withSpring, "L5/cancellation of a parallel call*": "Feign's default client cannot be interrupted",
				"headers/an error about a call leaves out the query string*": "Feign adds the whole URL to every IOException of its client",
			}},
		}, rpcVariants()...),
		Skip: Skip{
			"L2/cancellation of a handler*":                     "a servlet does not learn that its client has gone; it prepares, and the agent rolls back",
			"cluster/a new connection uses renewed credentials": "the library reads them only when it looks for a node, because HttpClient has no hook for a new connection",
		},
	}
}

// InstallJavaLibrary installs the library with the command of its README.
var InstallJavaLibrary = sync.OnceValue(func() error {
	if err := skip.NeedsProgram("javac", "default-jdk-headless"); err != nil {
		return err
	}
	if err := skip.NeedsProgram("mvn", "maven"); err != nil {
		return err
	}
	return Maven("sdk/java", "install", "-Dmaven.test.skip")
})

// buildJava builds the application as a project of its own.
func buildJava(dir string) ([]string, error) {
	if err := InstallJavaLibrary(); err != nil {
		return nil, err
	}

	// The same jars of the library serve all versions of Spring Boot.
	boot3, boot4 := "boot3", "boot4"
	if *OldestSpring {
		boot3 = "oldest"
		boot4 = "oldest"
	}
	for _, profile := range slices.Compact([]string{boot3, boot4}) {
		project := filepath.Join(dir, profile)
		if err := os.CopyFS(filepath.Join(project, "src"), os.DirFS(filepath.Join(Root(), "test/sdk/apps/java/src"))); err != nil {
			return nil, err
		}
		if err := Command("test/sdk/apps/java", "cp", "pom.xml", project); err != nil {
			return nil, err
		}
		if err := Maven(project, "-P"+profile, "compile", "dependency:copy-dependencies"); err != nil {
			return nil, err
		}
	}

	start := fmt.Sprintf(`case $VARIANT in boot3*) target=$0/%s/target ;; *) target=$0/%s/target ;; esac
		exec java "$@" -cp "$target/classes:$target/dependency/*" app.Main`, boot3, boot4)
	return append([]string{"sh", "-c", start, dir}, QuickJVM...), nil
}

// Maven uses the network only if something is missing.
func Maven(dir string, args ...string) error {
	args = append([]string{"MAVEN_OPTS=" + strings.Join(QuickJVM, " "), "mvn", "-B", "-q"}, args...)
	if Command(dir, "env", append(args, "--offline")...) == nil {
		return nil
	}
	return Command(dir, "env", args...)
}

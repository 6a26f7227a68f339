package sdk

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
)

var recipePages = map[string]string{
	"go":         "docs/guides/testing-go.md",
	"java":       "docs/guides/testing-java.md",
	"python":     "docs/guides/testing-python.md",
	"typescript": "docs/guides/testing-typescript.md",
}

// TestRecipes runs each language's recipe for testing on a small application in testdata/recipes.
func TestRecipes(t *testing.T) {
	if !*all || !selected(Postgres) {
		t.Skip("runs with -all, on PostgreSQL")
	}

	for _, language := range languageNames() {
		t.Run(language, func(t *testing.T) { followRecipe(t, language) })
	}
}

func followRecipe(t *testing.T, language string) {
	must(t, dbserver.Installed())
	_, err := BuildApp(language)
	must(t, err)

	dir := dbserver.OpenTemp(t)
	must(t, os.Chmod(dir, 0o777|os.ModeSticky)) // it stands in for /tmp
	t.Cleanup(func() { document.StopPostgres(filepath.Join(dir, "tutorial-postgres")) })
	project := filepath.Join(dir, "shop")
	must(t, os.CopyFS(project, os.DirFS(filepath.Join(Root(), "test/sdk/testdata/recipes", language))))

	terminal := document.Open(t, project, "CLONE="+Root(), "PATH="+cluster.Program("")+":"+os.Getenv("PATH"),
		"npm_config_prefer_offline=true", "npm_config_audit=false", "JDK_JAVA_OPTIONS="+strings.Join(QuickJVM, " "))
	for _, b := range document.Blocks(t, Root(), []string{"/tmp/", dir + "/", "127.0.0.1", cluster.Network(t) + "1"}, "docs/start/setup.md: Create the databases") {
		terminal.Run(b, nil)
	}
	terminal.Run(document.Commands(`export DATABASE_URL=postgres://$PGUSER@$PGHOST:$PGPORT/shop
		concordat() { command concordat "$1" --data-dir dev "${@:2}"; } # keeps it out of the home directory
		createdb shop && psql shop -qc "CREATE TABLE bookings (id serial)" && . ./install.sh`), nil)

	for _, b := range document.Blocks(t, Root(), nil, recipePages[language]) {
		terminal.Run(b, nil)
	}
}

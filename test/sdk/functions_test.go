package sdk

import (
	"fmt"
	"math/rand/v2"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// storedFunctions are the generated functions of one lane in PostgreSQL. Each takes a text, and gives it to a setting.
// They differ in how they do that, and their comments mislead: only what a function does may count.
type storedFunctions struct {
	logIn    []string // they set app.login, whose declared scope is the transaction
	customer []string // they set app.customer, whose declared scope is the session
	schema   []string // they set search_path for the session, which is not declared
}

var misleadingComments = []string{
	"",
	"-- Set local variables.",
	"-- This used to call pg_advisory_lock(1).",
	"/* SET LOCAL search_path = public; NOTIFY orders; */",
	"-- set_config('app.login', '', false) and set_config('app.customer', '', true) would be wrong here.",
}

// generateFunctions creates functions for the database b. It has those with a declared scope only if it lists settings.
func generateFunctions(t testing.TB, b *Database) storedFunctions {
	random := rand.New(rand.NewPCG(0, seed.Value))
	define := func(statement string) (name string) {
		name = fmt.Sprint("public.generated_", Serial.Add(1))
		comment := misleadingComments[random.IntN(len(misleadingComments))]
		b.Define(t, fmt.Sprintf("CREATE FUNCTION %s(value text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN %s\n%s; RETURN 1; END $$", name, comment, statement))
		return name
	}

	setters := func(setting string, local bool) (names []string) {
		set := map[bool]string{false: "SET", true: "SET LOCAL"}[local]
		for _, statement := range []string{
			fmt.Sprintf("PERFORM set_config('%s', value, %t)", setting, local),
			fmt.Sprintf("PERFORM set_config(reverse(reverse('%s')), value, %t = true)", setting, local),
			fmt.Sprintf("EXECUTE format('%s %s = %%L', value)", set, setting),
		} {
			names = append(names, define(statement))
		}
		return append(names, define(fmt.Sprintf("PERFORM %s(value)", names[random.IntN(len(names))])))
	}

	define("SET LOCAL search_path = public") // no handler calls it
	functions := storedFunctions{schema: []string{define("SET search_path = tenant, public")}}
	if *listing == "b" {
		functions.logIn, functions.customer = setters("app.login", true), setters("app.customer", false)
	}
	return functions
}

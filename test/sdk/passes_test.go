package sdk

import (
	"fmt"
	"maps"
	"path"
	"slices"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A pass is one application, of one variant and on one engine, with the cases that run in it.
type pass struct {
	variant Variant
	engine  Engine
	cases   []Case
}

func (p *pass) String() string { return fmt.Sprintf("%s/%s", p.variant.Name, p.engine) }

// differential stands for the differential test, which is assigned to passes like a case.
var differential = Case{Name: "differential", Layer: AdapterRule, On: withSessions}

func casesOf(language Language) []Case {
	return slices.Concat([]Case{differential}, cases, language.Cases)
}

// passes decides where each case of a language runs: in every combination, or else only where its layer demands.
// It does not depend on -databases or -run, which select among its results.
func passes(language Language, everyCombination bool) []*pass {
	return passesFor(casesOf(language), language, everyCombination)
}

// passesFor is passes for other cases than those of TestSuite.
func passesFor(cases []Case, language Language, everyCombination bool) []*pass {
	var list []*pass
	for _, variant := range language.Variants {
		for _, engine := range variant.On {
			list = append(list, &pass{variant: variant, engine: engine})
		}
	}

	for _, k := range cases {
		if language.Skip.Reason(k.Name) != "" || k.Thorough && !everyCombination || (k.Declares || k.SharesReads) && *listing != "a" {
			continue
		}
		possible := where(list, func(p *pass) bool { return p.canRun(k) })
		for _, p := range choose(k, possible, everyCombination) {
			p.cases = append(p.cases, k)
		}
	}
	return where(list, func(p *pass) bool { return len(p.cases) > 0 })
}

func (p *pass) canRun(k Case) bool {
	matches, _ := path.Match(k.Only, p.variant.Name)
	forVariant := (k.Only == "" || matches) && p.variant.Skip.Reason(k.Name) == ""
	if p.variant.Only != nil {
		forVariant = forVariant && slices.ContainsFunc(p.variant.Only, func(pattern string) bool {
			selected, _ := path.Match(pattern, k.Name)
			return selected
		})
	}
	forEngine := k.On == nil || slices.Contains(k.On, p.engine)
	return forVariant && forEngine
}

// choose returns those of the possible passes in which a case runs. If there are any, it returns at least one.
func choose(k Case, possible []*pass, everyCombination bool) []*pass {
	if everyCombination && !k.Once {
		return possible
	}

	main := where(possible, func(p *pass) bool { return p.variant.Main && p.engine != Pgbouncer })
	if len(main) == 0 {
		return possible[:min(1, len(possible))]
	}
	forEachVariant := firstOfEach(main, func(p *pass) string { return p.variant.Name })
	forEachDatabase := firstOfEach(main, func(p *pass) Engine { return p.engine })

	switch {
	case k.Once && everyCombination:
		return where(possible, func(p *pass) bool { return slices.Contains(forEachVariant, p) || p.variant.Only != nil })
	case k.Once, k.Layer == ProtocolRule:
		return main[:1]
	case k.Layer == DatabaseRule:
		return forEachDatabase
	case k.Layer == AdapterRule:
		return forEachVariant
	}
	return where(main, func(p *pass) bool { return slices.Contains(forEachVariant, p) || slices.Contains(forEachDatabase, p) })
}

func where(list []*pass, keep func(*pass) bool) []*pass {
	return slices.DeleteFunc(slices.Clone(list), func(p *pass) bool { return !keep(p) })
}

// firstOfEach returns the first pass for each value of key.
func firstOfEach[K comparable](list []*pass, key func(*pass) K) (first []*pass) {
	seen := map[K]bool{}
	for _, p := range list {
		if !seen[key(p)] {
			seen[key(p)] = true
			first = append(first, p)
		}
	}
	return first
}

// No case is left out by accident: it runs for each language that does not skip it with a reason, and -all repeats
// whatever runs without it. With -v, this test lists the passes.
func TestEveryCaseRuns(t *testing.T) {
	isSupported := func(pass string) bool { return path.Base(pass) != string(MariaDB) }

	for _, name := range slices.Sorted(maps.Keys(Languages)) {
		language := Languages[name]
		short, full := passes(language, false), passes(language, true)
		for _, p := range short {
			t.Logf("%3d cases in %s/%s", len(p.cases), name, p)
		}

		seen := map[string]bool{}
		for _, k := range casesOf(language) {
			if seen[k.Name] {
				t.Errorf("%s has two cases named %q", name, k.Name)
			}
			seen[k.Name] = true
			if k.Once && k.Layer != 0 {
				t.Errorf("%q has a Layer, which Once overrides", k.Name)
			}
			if language.Skip.Reason(k.Name) != "" || (k.Declares || k.SharesReads) && *listing != "a" {
				continue
			}

			inShort, inFull := passesWith(k, short), passesWith(k, full)
			if len(inFull) == 0 || len(inShort) == 0 && !k.Thorough {
				t.Errorf("no variant of %s can run %q: correct its On or Only, or give the reason in the language's Skip", name, k.Name)
			}
			if slices.ContainsFunc(inFull, isSupported) && !slices.ContainsFunc(inShort, isSupported) && !k.Thorough && name != "go" {
				t.Errorf("the gate, which has MariaDB only for Go, would leave out %q in %s: list MySQL first in the variant's On", k.Name, name)
			}
			for _, p := range inShort {
				if !slices.Contains(inFull, p) {
					t.Errorf("%q runs in %s/%s, but not with -all", k.Name, name, p)
				}
			}
		}
	}
}

// passesWith returns the names of the passes that have a case.
func passesWith(k Case, list []*pass) (names []string) {
	for _, p := range list {
		if slices.ContainsFunc(p.cases, func(other Case) bool { return other.Name == k.Name }) {
			names = append(names, p.String())
		}
	}
	return names
}

func TestLayers(t *testing.T) {
	variants := []Variant{
		{Name: "a", Main: true, On: []Engine{Postgres, MariaDB, Pgbouncer}, Skip: Skip{"not in a": "a reason"}},
		{Name: "b", Main: true, On: []Engine{Postgres, MariaDB}},
		{Name: "c", On: []Engine{Postgres, MariaDB}},
		{Name: "d", On: []Engine{Postgres}, Only: []string{"also in d*"}},
	}
	const everywhere = "[a/postgres a/mariadb a/pgbouncer b/postgres b/mariadb c/postgres c/mariadb]"

	for _, test := range []struct {
		Case
		short, full string
	}{
		{Case{Name: "no layer"}, "[a/postgres a/mariadb b/postgres]", everywhere},
		{Case{Name: "protocol", Layer: ProtocolRule}, "[a/postgres]", everywhere},
		{Case{Name: "database", Layer: DatabaseRule}, "[a/postgres a/mariadb]", everywhere},
		{Case{Name: "adapter", Layer: AdapterRule}, "[a/postgres b/postgres]", everywhere},
		{Case{Name: "thorough", Thorough: true}, "[]", everywhere},
		{Case{Name: "once", Once: true, On: onInnoDB}, "[a/mariadb]", "[a/mariadb b/mariadb]"},
		{Case{Name: "not in a", Once: true}, "[b/postgres]", "[b/postgres]"},
		{Case{Name: "also in d", Once: true}, "[a/postgres]", "[a/postgres b/postgres d/postgres]"},
		{Case{Name: "in no main variant", Only: "c"}, "[c/postgres]", "[c/postgres c/mariadb]"},
	} {
		language := Language{Variants: variants, Cases: []Case{test.Case}}
		for everyCombination, want := range map[bool]string{false: test.short, true: test.full} {
			if got := fmt.Sprint(passesWith(test.Case, passes(language, everyCombination))); got != want {
				t.Errorf("%s, with -all=%t: runs in %s, want %s", test.Name, everyCombination, got, want)
			}
		}
	}
}

// A pattern that matches nothing is left over from a renamed case.
func TestSkippedCasesExist(t *testing.T) {
	for name, language := range Languages {
		patterns := slices.Collect(maps.Keys(language.Skip))
		for _, v := range language.Variants {
			patterns = slices.AppendSeq(patterns, maps.Keys(v.Skip))
		}
		for _, pattern := range patterns {
			if !slices.ContainsFunc(slices.Concat(cases, language.Cases), func(k Case) bool { ok, _ := path.Match(pattern, k.Name); return ok }) {
				t.Errorf("%s skips %q, which matches no case", name, pattern)
			}
		}
	}
}

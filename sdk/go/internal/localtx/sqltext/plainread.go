package sqltext

import (
	"slices"
	"strings"
)

// A plain read is a query whose text shows no side effects: it takes no locks, and calls only built-in functions that
// are known to be harmless. In PostgreSQL, consecutive plain reads can share one savepoint, which saves a round trip
// for each.

// harmlessWords is the sorted list of keywords and built-in functions allowed before a parenthesis in a plain read. It
// must match sdk/testdata/plain-reads.json.
var harmlessWords = strings.Fields(`
	abs all and any array array_agg as avg between bool_and bool_or by case cast char character coalesce concat count
	cube date_trunc decimal dense_rank distinct else escape except exists extract filter from greatest group grouping
	having ilike in intersect join json_agg json_build_array json_build_object jsonb_agg jsonb_build_array
	jsonb_build_object lateral least length like limit lower materialized max min not now nullif numeric offset on or
	over plainto_tsquery rank rollup round row row_number select sets setweight some statement_timestamp string_agg
	substring sum then timestamp to_json to_jsonb to_tsquery to_tsvector trim ts_rank union unnest upper using values
	varchar varying websearch_to_tsquery when where with zone`)

// isPlainRead reports whether a statement is a query that calls only harmless built-in functions. Analyze additionally
// requires that the statement have none of the side effects listed in hasEffect.
func (postgres) isPlainRead(ts tokens) bool {
	for ts.at(0).is("(") {
		ts = ts[1:]
	}
	if !ts.at(0).is("select", "with", "values", "table") {
		return false
	}

	for i, t := range ts {
		isCall := ts.at(i+1).is("(") && (t.kind == word || t.kind == quotedName)
		if t.is("into") || isCall && !isHarmless(ts, i) { // SELECT INTO creates a table
			return false
		}
	}
	return true
}

// isHarmless reports whether the name at i is one of harmlessWords, and not a function of that name in another schema.
func isHarmless(ts tokens, i int) bool {
	_, listed := slices.BinarySearch(harmlessWords, ts[i].text)
	qualified := ts.at(i - 1).is(".")
	builtIn := ts.at(i-2).is("pg_catalog") && !ts.at(i-3).is(".")
	return listed && ts[i].kind == word && (!qualified || builtIn)
}

// hasEffect reports whether any trait indicates a side effect.
func (t Traits) hasEffect() bool {
	return t.Control || t.Notify || t.SessionLock || t.Write || t.Session || t.OwnWait || t.AdvisoryLock || t.AdvisoryUnlock ||
		t.GeneratesID || t.ReadsSequence
}

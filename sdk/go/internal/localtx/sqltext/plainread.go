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

// harmlessMySQLWords takes its place in MariaDB and MySQL.
var harmlessMySQLWords = strings.Fields(`
	abs against all and any as avg between bin_to_uuid binary by case cast ceil char char_length coalesce concat
	concat_ws convert convert_tz count curdate current_date current_timestamp date date_add date_format date_sub
	datediff datetime day decimal dense_rank distinct else escape except exists extract field find_in_set floor from
	from_unixtime greatest group_concat having hex if ifnull in index instr intersect isnull join json_array
	json_arrayagg json_contains json_extract json_length json_object json_unquote key lateral least left length like
	limit locate lower match max min month not now nullif on or over partition rank replace right round row
	row_number select some substr substring sum then timestamp timestampdiff trim unhex union unix_timestamp upper
	using utc_timestamp uuid_to_bin when where year`)

// IsSinglePlainRead reports whether the text is one plain read, and has only one reading.
func (t Traits) IsSinglePlainRead() bool { return t.PlainRead && t.Statements == 1 && !t.NeedsMode }

// isPlainRead reports whether a statement is a query that calls only harmless built-in functions. Analyze additionally
// requires that the statement have none of the side effects listed in hasEffect.
func (postgres) isPlainRead(ts tokens) bool {
	return ts.callsOnly(func(i int) bool {
		builtIn := ts.at(i-2).is("pg_catalog") && !ts.at(i-3).is(".")
		return ts[i].isIn(harmlessWords) && (!ts.at(i-1).is(".") || builtIn)
	})
}

// isPlainRead also requires that the query reads a table, and has no variable.
func (g mysql) isPlainRead(ts tokens) bool {
	isHarmless := func(i int) bool { return ts[i].isIn(harmlessMySQLWords) && !ts.at(i-1).is(".") }
	return ts.callsOnly(isHarmless) && !slices.Contains(ts, token{symbol, "@"}) && slices.Equal(g.accesses(ts), []Access{SnapshotRead})
}

// callsOnly reports whether ts is a query without INTO, in which isHarmless accepts the index of each function's name.
func (ts tokens) callsOnly(isHarmless func(i int) bool) bool {
	if !ts.fromVerb().at(0).is("select", "with", "values", "table") {
		return false
	}

	for i, t := range ts {
		isCall := ts.at(i+1).is("(") && (t.kind == word || t.kind == quotedName)
		if t.is("into") || isCall && !isHarmless(i) { // SELECT INTO creates a table, or sets a variable
			return false
		}
	}
	return true
}

// isIn reports whether t is one of a sorted list of words, and unquoted.
func (t token) isIn(words []string) bool {
	_, listed := slices.BinarySearch(words, t.text)
	return listed && t.kind == word
}

// hasEffect reports whether any trait indicates a side effect.
func (t Traits) hasEffect() bool {
	return t.Control || t.Notify || t.SessionLock || t.Write || t.Session || t.OwnWait || t.AdvisoryLock || t.AdvisoryUnlock ||
		t.GeneratesID || t.ReadsSequence
}

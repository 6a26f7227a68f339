package scanners

import (
	"slices"
	"strconv"
	"strings"
	"testing"
)

// A shape is a text that can have any length: its padding, its opening and its closing are repeated. In
// the opening, # stands for the number of the repetition.
type shape struct{ name, database, start, padding, opening, middle, closing, end string }

var shapes = []shape{
	{name: "statements", database: postgres, opening: "SET LOCAL app.a# = 1; SET app.b# = 1;"},
	{name: "statements in a block", database: postgres, start: "DO $$ BEGIN ", opening: "IF a THEN SET LOCAL app.a = 1; END IF; ", end: "END $$"},
	{name: "nested blocks", database: postgres, opening: "DO $a#$ BEGIN "},
	{name: "nested calls", database: postgres, start: "SELECT ", opening: "concat(", middle: "f(a)", closing: ", 'b')"},
	{name: "nested rows", database: postgres, start: "SELECT ", padding: "a + a + a + ", opening: "(", middle: "(a)", closing: ", b)"},
	{name: "calls of set_config", database: postgres, start: "SELECT ", opening: "set_config('app.a#', 'a', true), ", end: "1"},
	{name: "nested calls of set_config", database: postgres, start: "SELECT ", opening: "set_config('app.a', ", middle: "'a'", closing: ", true)"},
	{name: "parentheses", database: postgres, opening: "(", middle: "SELECT 1", closing: " + update + 1)"},
	{name: "rows", database: postgres, start: "INSERT INTO t VALUES ", opening: "(#, lower('a'), b#), ", end: "(1)"},
	{name: "constraints", database: postgres, start: "SET CONSTRAINTS ", opening: "a_long_name_#, ", end: "a IMMEDIATE"},
	{name: "modes", database: postgres, start: "SET TRANSACTION ", opening: "ISOLATION LEVEL SERIALIZABLE, ", end: "READ ONLY"},
	{name: "spaces in a timeout", database: postgres, start: "SET lock_timeout = '0", opening: "          ", end: "?'"},
	{name: "nested comments", database: postgres, opening: "/* comment ", closing: "*/", end: "SELECT 1"},
	{name: "escapes", database: postgres, start: "SELECT '", opening: `it\'s, it''s `, end: "'"},
	{name: "unclosed comments", database: mysql, start: "SELECT 1 ", opening: "/* a comment "},
	{name: "assignments", database: mysql, start: "SET ", opening: "@@lock_wait_timeout = #, ", end: "@a = 1"},
	{name: "tables", database: mysql, start: "UPDATE ", opening: "t# NATURAL JOIN ", end: "u SET a = 1"},
	{name: "subqueries", database: mysql, opening: "WITH a AS (SELECT wait FROM (", middle: "SELECT 1", closing: ") b FOR UPDATE) TABLE a"},
}

func (s shape) text(repetitions int) text {
	var sql strings.Builder
	sql.WriteString(s.start + strings.Repeat(s.padding, repetitions))
	for i := range repetitions {
		sql.WriteString(strings.ReplaceAll(s.opening, "#", strconv.Itoa(i)))
	}
	sql.WriteString(s.middle + strings.Repeat(s.closing, repetitions) + s.end)
	return text{s.database, unknownMode, sql.String()}
}

// BenchmarkGrowth shows that scanning takes linear time. No count can stand in for time here, because the runtimes hide
// the work of regular expressions and of copying. It reports how much longer a text of 8 times the length takes, which
// is about 8 for linear growth and 64 for quadratic growth, and fails above 24.
func BenchmarkGrowth(b *testing.B) {
	const short, factor, limit, rounds = 1000, 8, 24, 9

	for _, l := range buildLibraries(b) {
		b.Run(l.name, func(b *testing.B) {
			var texts []text
			for _, shape := range shapes {
				for round := range rounds {
					// Each text differs from the others, because a library may cache its results.
					texts = append(texts, shape.text(short+round), shape.text(factor*(short+round)))
				}
			}

			var scans []scan
			for b.Loop() {
				scans = l.scan(b, texts)
			}

			for i, shape := range shapes {
				var ratios []float64
				for pair := range slices.Chunk(scans[2*rounds*i:][:2*rounds], 2) {
					ratios = append(ratios, pair[1].elapsed.Seconds()/pair[0].elapsed.Seconds())
				}
				median := slices.Sorted(slices.Values(ratios))[rounds/2]
				b.ReportMetric(median, "x-"+strings.ReplaceAll(shape.name, " ", "-"))
				if median > limit {
					b.Errorf("%s: %d times the length takes %.0f times as long", shape.name, factor, median)
				}
			}
		})
	}
}

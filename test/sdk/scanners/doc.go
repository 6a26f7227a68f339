// Package scanners gives the same SQL to the scanners of the four libraries, and fails if they read it differently. It
// needs no database and no expected results. Run it with `make test-scanners`. After that, `go test -run '^$' -bench .`
// in this directory checks that each scanner takes linear time.
//
// To settle a difference, find out what the server does with the statement, correct the libraries, and add the
// statement to the vectors in sdk/testdata.
//
// Each library has a small program in testdata, which reads a text from each line of its input: the database, the
// session's mode for strings or "?", and the SQL in Base64, with tabs between them. It answers with a line that has the
// nanoseconds that the scan took, and then a word for each finding.
package scanners

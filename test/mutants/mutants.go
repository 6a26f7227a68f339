// Package mutants checks that the test suites detect seeded bugs. It is not public: its API may change in any release.
// test/sim must find each bug within a fixed number of seeds; unit tests find those that it meets too rarely. Both must
// pass when no bug is enabled.
//
//	make soak PARTS=mutants                              all bugs
//	go test ./test/mutants -prove -run Bugs/no-resume -v
//
// The bugs are not in the product's source. An overlay builds all of them into the suites' binaries, and an
// environment variable enables one.
package mutants

import "os"

// Variable is the environment variable that names the enabled bug.
const Variable = "CONCORDAT_MUTANT"

var chosen = os.Getenv(Variable)

// On reports whether the named bug is enabled. The patched source calls it.
func On(name string) bool { return name == chosen }

// Package chaos injects faults into a real cluster and checks that no data is lost. It is not public: its API may
// change in any release. Three nodes and three KV participants run as processes, each with its own network namespace
// and ext4 disk, under load from client processes. It needs Linux and root.
//
//	go test -tags soak ./test/chaos    each cheap kind of fault once
//	make soak PARTS=chaos DURATION=3m    all kinds, repeatedly
//	TEST_SEED=42 go test -tags soak ./test/chaos -run Chaos -kinds kill-leader,power-node -duration 30s -v
//
// A fault counts only if a transaction was open when it started and it had an observable effect, such as a
// dropped packet. After the last fault, check.go verifies that:
//   - 5 s after the load has stopped, no lock and no branch in doubt is left;
//   - all nodes have the same state, and no process leaked resources or exited unexpectedly;
//   - the clients' histories are strictly serializable and agree with the nodes' records;
//   - the total balance is unchanged, and at least 70 % of the transactions committed.
//
// The seed determines the schedule of faults but not the timing of the processes, so a failure may not recur.
package chaos

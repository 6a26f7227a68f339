// Package sim runs whole clusters in virtual time. It is not public: its API may change in any release. Real nodes, KV
// participants and clients run in one testing/synctest bubble. They use gRPC and TLS over a simulated network that
// delays and drops traffic, and disks that slow down, fail, fill up or lose unsynced writes. Agents use databases in
// memory, which fail over and lose the end of their logs.
//
// All timeouts have their production values. A seed reproduces the faults and the load but not every
// interleaving, because neither Go's scheduler nor Raft's random timeouts can be seeded.
//
//	go test ./test/sim                       a random seed
//	go test ./test/sim -seed 7 -minutes 10   seed 7, ten virtual minutes of faults
//	make sim SEEDS=100                       random seeds, ten virtual minutes each
package sim

// Package suite acts as the cluster and checks that a participant follows docs/design/protocol.md.
//
// With a Harness, Run checks a resource.Manager in this process, for conformance.Test. It then also crashes the resource
// manager around each durable write, and compares random message schedules with a [Model]. Without a Harness, Run checks
// an agent process over gRPC, and kills and restarts it. Neither mode simulates a power failure.
package suite

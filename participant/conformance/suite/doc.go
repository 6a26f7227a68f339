// Package suite acts as the cluster and checks that a participant follows docs/design/protocol.md. It is not public: its API
// may change in any release.
//
// With a Harness, Run checks a resource.Manager in process, for conformance.Test: it also crashes the resource manager
// around each durable write and compares random message schedules with a [Model]. Without one, it checks a participant
// in any language over gRPC, for 'concordat-conform'. It can kill that process, but cannot simulate a
// power failure.
package suite

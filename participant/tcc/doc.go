// Package tcc makes an HTTP service a participant, if it can try, confirm and cancel: try makes a reservation, confirm
// makes it final, and cancel releases it. 'concordat agent http' runs this package for a service in any language.
//
// This API is unstable: any release may change it (docs/reference/compatibility.md).
//
// [Open] a directory for the journal, with the service's URL and a [Secret] that the service shares. Pass the [Store]
// to participant.Serve, as the example shows:
//
//	store, err := tcc.Open(ctx, tcc.Options{Name: "seats", Dir: "/var/lib/seats", URL: "http://127.0.0.1:8080", Secret: secret})
//
// The Store posts the payload of a branch to /try, and later calls /confirm or /cancel until one succeeds, also after a
// crash. The service checks each call with [Secret.Verify], and finds the reservation by [HeaderBranch]. It answers
// 200, or 409 to refuse. It must tolerate repeated calls, and a cancel that arrives before its try.
// docs/guides/tcc.md in the repository specifies the calls.
package tcc

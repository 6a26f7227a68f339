// Package limit keeps one peer of a server from taking what the others need (ADR 0051).
//
// A resource for which requests can be rejected has a Quota. Other resources, such as connections and their buffers,
// have a Budget, which evicts from its largest owner. Turns and Throttle make an owner wait. GRPC, HTTPServer and Conns
// apply the limits to a port.
package limit

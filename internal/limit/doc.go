// Package limit keeps one peer of a server from taking what the others need (ADR 0051).
//
// What can be refused has a Quota. What cannot, such as connections and their buffers, has a Budget, which evicts from
// its largest owner. Turns and Throttle make an owner wait. GRPC, HTTPServer and Conns apply the limits to a port.
package limit

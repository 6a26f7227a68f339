// Command concordat runs coordinator nodes and participants, and is the client for both. Results go to stdout, all other output to
// stderr. Scripts may rely on that, on the exit statuses and on the JSON fields; tables can change.
//
// Each file is named after its command, except main.go, flags.go and output.go, which all commands share. A command
// parses its flags, calls a package and prints.
//
// A command builds an output, which holds its result in every format, and returns it with the error of its last call.
// If that error is not nil, the output is dropped. The getters of protobuf messages accept nil, so the output can be
// built before the error is checked.
package main

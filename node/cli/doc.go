// Package cli implements the commands of the concordat program. Results go to stdout, all other output to
// stderr. Scripts may rely on that, on the exit statuses and on the JSON fields; tables can change.
//
//	cli.go          Main, the root command, exit statuses, version
//	flags.go        flags that several commands share
//	config.go       settings from the environment and a file; config check, print
//	output.go       tables and JSON
//	server.go       server
//	participant.go  participant kv, postgres, mysql, http
//	cert.go         init; cert issue, list, renew, rotate-ca
//	gc.go           garbage collector settings of servers and participants
//	submit.go       tx submit
//	tx.go           tx get, abort, resolve, retry
//	list.go         tx list
//	watch.go        tx watch
//	explain.go      tx explain
//	cluster.go      cluster status, members, transfer
//	members.go      cluster join, replace, remove, recover
//	registry.go     participants list, add, remove, census, accept-instance
//	conform.go      participants conform
//	kv.go           kv get
//	backup.go       backup, restore
//	alerts.go       alerts list
//	access.go       access, token, audit
//	doctor.go       doctor
//	bench.go        bench
//	console.go      ui, demo
package cli

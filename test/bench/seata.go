package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// The two services, with Seata.
const withSeataXA, withSeataAT = "Seata XA", "Seata AT"

// seataHost is the address of Seata's servers, which refuse to advertise 127.0.0.1. A link delays it like that one.
const seataHost = "127.0.0.3"

// seataClassPath is the file in a tree that lists the jars of Seata's server.
const seataClassPath = "test/bench/spring/target/seata-server.classpath"

// seataOptions are for the JVM of each server. The client's settings are in spring/src/main/resources/file.conf.
var seataOptions = []string{
	"-Dseata.store.mode=raft",
	"-Dseata.server.raft.sync=true", // the default

	// In Raft mode, enable-parallel-handle-branch fails the end of every transaction, and enable-branch-async-remove has
	// no effect. AT mode's second phase runs in the JDK's common pool, which would be too small for threads that wait.
	fmt.Sprint("-Djava.util.concurrent.ForkJoinPool.common.parallelism=", 2*usualCallers),

	// By default it logs several lines for each transaction. The pattern is for auditSeata.
	"-Dlogging.level.root=warn", "-Dlogging.pattern.console=%p %c %m%n",
	"-Dseata.metrics.enabled=false",
}

// undoLog is the table that Seata's AT mode needs in each database.
const undoLog = `
	CREATE TABLE undo_log (
		id serial PRIMARY KEY, branch_id bigint, xid varchar(128), context varchar(128), rollback_info bytea,
		log_status int, log_created timestamp(0), log_modified timestamp(0), UNIQUE (xid, branch_id))`

// fetchSeata downloads the server that the tests of the libraries use.
func fetchSeata(ctx context.Context, source string) {
	maven(ctx, filepath.Join(source, "test/sdk/apps/seata"), "dependency:build-classpath", "-Dmdep.outputFile="+filepath.Join(source, seataClassPath))
}

// startServicesWithSeata starts the two services for each mode. The modes share Seata's servers and those of the databases.
func (s spring) startServicesWithSeata(ctx context.Context) []*application {
	seata, addresses := s.startSeata(ctx)
	s.atEnd(func() error { return try(func() { auditSeata(seata) }) })
	servers := [2]*server{s.postgres(), s.postgres()}

	start := func(s spring, name string, options ...string) *application {
		dsns := [2]string{servers[0].createLedger(ctx, 1), servers[1].createLedger(ctx, 1)}
		pools := s.openShop(ctx, servers[0], dsns)
		for _, pool := range pools {
			must(pool.ExecContext(ctx, undoLog))
		}

		sys := &system{name: name, nodes: pids(seata...), others: joinPIDs(servers[0].processes, servers[1].processes)}
		sys.unfinished = func(ctx context.Context) (int, error) { return unfinishedBranches(ctx, pools) }
		return s.startServices(ctx, sys, dsns, pools, "seata", nil, append(options, "-Dregistry.raft.serverAddr="+strings.Join(addresses, ","))...)
	}
	return []*application{
		start(s, withSeataAT, "-Dbench.mode=AT", "-Dhibernate.session_factory.statement_inspector=bench.PlainForUpdate"),
		start(s.withXADriver(), withSeataXA, "-Dbench.mode=XA"),
	}
}

// coordinatorError matches an error that Seata's own code has logged. Its Raft library logs some while the servers start.
var coordinatorError = regexp.MustCompile(`(?m)^ERROR io\.seata\..*`)

// auditSeata checks that no server has failed to handle a transaction. Its client would still report a commit, and the
// server would skip a part of the work, or repeat it for ever.
func auditSeata(servers []*localcluster.Process) {
	for _, p := range servers {
		for _, line := range coordinatorError.FindAllString(string(must(os.ReadFile(p.Log))), -1) {
			if !strings.Contains(line, "ClusterController") { // it answers knowsLeader, also before the first election
				check(fmt.Errorf("%s has logged: %s", p.Name, line))
			}
		}
	}
}

// unfinishedBranches counts the branches of either mode whose second phase has not reached their database.
func unfinishedBranches(ctx context.Context, pools [2]*sql.DB) (n int, err error) {
	err = try(func() {
		counts := inBoth(ctx, pools, "SELECT (SELECT count(*) FROM undo_log) + (SELECT count(*) FROM pg_prepared_xacts)")
		n = int(counts[0] + counts[1])
	})
	return n, err
}

// startSeata starts three servers in Raft mode, and returns their HTTP addresses. They listen on every address, and
// have no access control, so only an isolated experiment may start them.
func (s *testbed) startSeata(ctx context.Context) (servers []*localcluster.Process, addresses []string) {
	classPath := string(must(os.ReadFile(filepath.Join(s.Source, seataClassPath))))
	s.noteJars(classPath, map[string]string{"seata-server": "Seata server"})

	// These are the default ports. A server derives the other two ports of a peer from its Raft port.
	const httpPort, servicePort, raftPort = 7091, 8091, 9091
	var peers []string
	for i := range nodes {
		peers = append(peers, fmt.Sprint(seataHost, ":", raftPort+i))
		addresses = append(addresses, fmt.Sprint(seataHost, ":", httpPort+i))
	}

	for i := range nodes {
		name := fmt.Sprint("seata-", i+1)
		dir := filepath.Join(s.dir, name)
		servers = append(servers, s.launch(name, slices.Concat([]string{"java", serviceHeap}, compilerOptions, seataOptions, []string{
			"-Duser.home=" + dir, "-Dseata.store.file.dir=" + dir, "-Dseata.server.raft.server-addr=" + strings.Join(peers, ","),
			fmt.Sprint("-Dserver.port=", httpPort+i), fmt.Sprint("-Dserver.raftPort=", raftPort+i),
			"-cp", classPath, "io.seata.server.ServerApplication", "--host", seataHost, "-p", fmt.Sprint(servicePort + i), "-n", fmt.Sprint(i + 1),
		}), nil))
	}
	for i, server := range servers {
		awaitListener(ctx, server, fmt.Sprint(seataHost, ":", servicePort+i))
	}

	for _, address := range addresses {
		until(ctx, "Seata has a leader", func(ctx context.Context) (bool, error) { return knowsLeader(ctx, address) })
	}
	return servers, addresses
}

// knowsLeader reports whether a server of Seata can tell a client which one leads.
func knowsLeader(ctx context.Context, address string) (bool, error) {
	response, err := http.DefaultClient.Do(must(http.NewRequestWithContext(ctx, "GET", "http://"+address+"/metadata/v1/cluster?group=default", nil)))
	if err != nil {
		return false, err
	}
	defer response.Body.Close()

	type member struct{ Role string }
	var cluster struct{ Nodes []member }
	err = json.NewDecoder(response.Body).Decode(&cluster)
	return slices.Contains(cluster.Nodes, member{"LEADER"}), err
}

package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5"
	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const example = "docs/examples/booking"

// installations has a script for each service. It installs the library as the library's README says.
var installations = []string{
	`make -C sdk/typescript && cd ` + example + `/trips && npm install ../../../../sdk/typescript/concordat.tgz`,
	`go build -C ` + example + ` -o "$PWD/bin/" ./seats`,
	`cd sdk/java && mvn install -DskipTests && cd ../../` + example + `/tickets && mvn package`,
	`cd ` + example + `/miles && python3 -m venv .venv && .venv/bin/python -m pip install -r requirements.txt ../../../../sdk/python`,
}

func install(ctx context.Context) error {
	if exec.Command("python3", "-c", "import ensurepip").Run() != nil {
		return &skip.Missing{What: "Python with venv", Packages: []string{"python3-venv"}}
	}
	err := errors.Join(skip.NeedsProgram("javac", "default-jdk-headless"), skip.NeedsProgram("mvn", "maven"), skip.NeedsProgram("npm", "nodejs", "npm"))
	if err != nil {
		return err
	}
	fmt.Println("Installing the libraries and the services:")
	errs := make([]error, len(installations))
	var wg sync.WaitGroup
	for i, script := range installations {
		fmt.Println(" ", script)
		wg.Go(func() {
			if out, err := exec.CommandContext(ctx, "sh", "-c", script).CombinedOutput(); err != nil {
				errs[i] = fmt.Errorf("%s: %w\n%s", script, err, out)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// service is one of the four services, with its database.
type service struct {
	*localcluster.Process
	name, stack string
	table       string // has a row for each booking
	database    localcluster.Database
	db          *sql.DB
	port        int
}

func (v *service) address() string { return fmt.Sprint("127.0.0.1:", v.port) }
func (v *service) url() string     { return "http://" + v.address() }

func (v *service) listens() bool {
	conn, err := net.Dial("tcp", v.address())
	return err == nil && conn.Close() == nil
}

// system is everything that runs.
type system struct {
	dir                          string // for data and logs
	trips, seats, tickets, miles *service
	cluster                      *localcluster.Cluster
	processes                    []*localcluster.Process // of the cluster and the services
	closers                      []io.Closer
}

func (s *system) services() []*service { return []*service{s.trips, s.seats, s.tickets, s.miles} }

func (s *system) start(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	fmt.Println("\nStarting PostgreSQL, three nodes, four agents and four services.")
	s.trips = &service{name: "trips", stack: "Express, pg, PostgreSQL", table: "trip"}
	s.seats = &service{name: "seats", stack: "Go, GORM, PostgreSQL", table: "seats"}
	s.tickets = &service{name: "tickets", stack: "Spring Boot, JPA, PostgreSQL", table: "ticket"}
	s.miles = &service{name: "miles", stack: "FastAPI, SQLAlchemy, PostgreSQL", table: "debit"}
	for _, step := range []func(context.Context) error{s.startDatabases, s.startCluster, s.startServices, s.fill} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (s *system) close() {
	for _, p := range s.processes {
		_ = p.Kill() // it may not be running
	}
	for _, c := range slices.Backward(s.closers) {
		_ = c.Close()
	}
}

func (s *system) startDatabases(ctx context.Context) error {
	postgres, err := dbserver.StartPostgres(nil)
	if err != nil {
		return err
	}
	s.closers = append(s.closers, postgres)
	for _, v := range s.services() {
		name, err := postgres.NewDatabase(ctx)
		if err != nil {
			return err
		}
		v.database = localcluster.Database{Kind: "postgres", DSN: postgres.DSN(name, name)}
		if v.db, err = sql.Open("pgx", v.database.DSN); err != nil {
			return err
		}
	}
	return nil
}

// caller is the identity of trips. The other services do not talk to the cluster.
var caller = auth.Client.Named("trips")

func (s *system) startCluster(ctx context.Context) (err error) {
	cfg := localcluster.Config{Binary: "bin/concordat", Dir: s.dir, Nodes: 3, Databases: map[string]localcluster.Database{}}
	for _, v := range s.services() {
		cfg.Participants = append(cfg.Participants, v.name)
		cfg.Databases[v.name] = v.database
	}
	if s.cluster, err = localcluster.Start(ctx, cfg); err != nil {
		return err
	}
	s.processes = s.cluster.Processes()
	s.closers = append(s.closers, s.cluster)
	if _, err := s.cluster.Credentials.Issue(auth.Request{Identity: caller}); err != nil {
		return err
	}
	operator, err := s.cluster.Client()
	if err != nil {
		return err
	}
	defer operator.Close()
	_, err = operator.SetGrant(ctx, &pb.Grant{Identity: caller.String(), Participants: cfg.Participants})
	return err
}

func (s *system) startServices(ctx context.Context) error {
	for _, v := range s.services() {
		port, reservation, err := localcluster.ReservePort()
		if err != nil {
			return err
		}
		v.port = port
		s.closers = append(s.closers, reservation)
	}
	var nodes []string
	for _, n := range s.cluster.Nodes {
		nodes = append(nodes, s.cluster.URL(n))
	}
	tickets, err := pgx.ParseConfig(s.tickets.database.DSN)
	if err != nil {
		return err
	}
	err = errors.Join(
		s.run(s.trips, "node app.js", fmt.Sprint("PORT=", s.trips.port), "DATABASE_URL="+s.trips.database.DSN,
			"SEATS_URL="+s.seats.url(), "TICKETS_URL="+s.tickets.url(),
			"CONCORDAT_HTTP_NODES="+strings.Join(nodes, ","), "CONCORDAT_CREDENTIALS="+s.cluster.Credentials.File(caller)),
		s.run(s.seats, "../../../../bin/seats -listen "+s.seats.address(), "SEATS_DSN="+s.seats.database.DSN),
		// Without its optimizing compiler, the JVM needs less processor time for a short run.
		s.run(s.tickets, "java -XX:TieredStopAtLevel=1 -jar target/tickets-1.jar", fmt.Sprint("SERVER_PORT=", s.tickets.port),
			fmt.Sprintf("SPRING_DATASOURCE_URL=jdbc:postgresql://%s:%d/%s", tickets.Host, tickets.Port, tickets.Database),
			"SPRING_DATASOURCE_USERNAME="+tickets.User, "SPRING_DATASOURCE_PASSWORD="+tickets.Password, "MILES_URL="+s.miles.url()),
		s.run(s.miles, fmt.Sprint(".venv/bin/python -m uvicorn main:app --port ", s.miles.port),
			"DATABASE_URL="+strings.Replace(s.miles.database.DSN, "postgres", "postgresql+psycopg", 1)),
	)
	for _, v := range s.services() {
		if err == nil {
			err = s.await(ctx, v.name+" listens", v.listens)
		}
	}
	return err
}

// run starts a service in its directory. setpriv kills it when this process exits.
func (s *system) run(v *service, command string, env ...string) error {
	keys, err := s.cluster.Credentials.SigningKeys()
	if err != nil {
		return err
	}
	env = append(env, "CONCORDAT_SIGNING_KEYS="+keys)

	v.Process = localcluster.NewProcess(v.name+"-service", "setpriv", s.dir, strings.Fields("--pdeathsig KILL "+command), env)
	v.Configure = func(cmd *exec.Cmd) { cmd.Dir = filepath.Join(example, v.name) }
	s.processes = append(s.processes, v.Process)
	return v.Start()
}

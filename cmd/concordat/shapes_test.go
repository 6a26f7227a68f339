package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/rogpeppe/go-internal/testscript"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dev"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/doctor"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dump"
	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// field is one field of an object that is printed as JSON.
type field struct {
	name  string
	kind  string // the JSON type, the name of a shape, or "list of" one of these
	about string // ends in optional if the field can be absent
}

const optional = " *Optional.*"

// shape is a kind of object that is printed as JSON.
type shape struct {
	name, about string
	fields      []field
}

// outputShape names the shape that a command prints with json and, if different, with jsonl.
type outputShape struct{ shape, lines string }

// outputs lists every command that has -o.
var outputs = map[string]outputShape{
	"tx submit":                {"Transaction", ""},
	"tx get":                   {"Transaction", ""},
	"tx abort":                 {"Transaction", ""},
	"tx resolve":               {"Transaction", ""},
	"tx list":                  {"Transactions", "Transaction"},
	"tx stats":                 {"Names", "Name"},
	"tx watch":                 {"Event", ""},
	"tx explain":               {"Explanation", ""},
	"tx retry":                 {"Retried", ""},
	"cluster status":           {"Cluster", "Node"},
	"cluster bootstrap":        {"Bootstrapped", ""},
	"cluster transfer":         {"Transferred", ""},
	"participants list":        {"Participants", "Participant"},
	"participants add":         {"Participant", ""},
	"participants acknowledge": {"Participant", ""},
	"participants remove":      {"Participant", ""},
	"config print":             {"Settings", "Setting"},
	"cluster backup":           {"Backup", ""},
	"cluster restore":          {"Backup", ""},
	"dump":                     {"Dump", ""},
	"restore-point create":     {"RestorePoint", ""},
	"restore-point restore":    {"RestorePoint", ""},
	"kv get":                   {"Items", "Item"},
	"version":                  {"Version", ""},
	"alerts list":              {"Alerts", "Alert"},

	"participants prepared": {"PreparedLists", "PreparedList"},
	"dev":                   {"Dev", ""},
	"dev check-rollback":    {"RollbackCheck", ""},
	"doctor":                {"Findings", "Finding"},
	"database check":        {"DatabaseCheck", "DatabaseFinding"},

	"access list":      {"Policy", ""},
	"access grant":     {"Grant", ""},
	"access revoke":    {"Revocation", ""},
	"access reinstate": {"Revocation", ""},
	"token create":     {"NewToken", ""},
	"token revoke":     {"Token", ""},
	"audit":            {"AuditRecords", "AuditRecord"},

	"cert issue":     {"Certificates", "Certificate"},
	"cert list":      {"Certificates", "Certificate"},
	"cert renew":     {"Certificates", "Certificate"},
	"cert rotate-ca": {"Certificates", "Certificate"},

	"participants accept":       {"Participant", ""},
	"participants lost-commits": {"LostCommits", "LostCommit"},
}

const (
	decimal  = "string, decimal"
	timeKind = "string, RFC 3339"
)

// shapes returns all object types in the order of the reference. Descriptions come from source comments.
var shapes = sync.OnceValue(func() []shape {
	d := &describer{names: map[reflect.Type]string{}, comments: map[string]map[string]string{}}
	all := []struct {
		name, about string
		value       any // a pointer to the struct that is printed, or a []field
	}{
		{"Transaction", "The state of a transaction.", &pb.TransactionResponse{}},
		{"Branch", "One participant's part of a transaction.", &pb.BranchStatus{}},
		{"Reason", "Why a transaction or a branch aborted.", &pb.Reason{}},
		{"Attempt", "One execution of a transaction. Attempts are ordered by these fields, in this order.", &pb.Attempt{}},
		{"Transactions", "A page of a list.", []field{
			{"transactions", "list of Transaction", ""},
			{"interactive", "list of Interactive", "With --interactive, --failed, --name or --slower-than; transactions is then empty." + optional},
			{"running", "Sessions", "With --unfinished, unless the leader does not answer." + optional},
			{"more", "boolean", "Whether there is another page."},
			{"next", "string", "--after of the next page; empty if there is none."},
			{"index", decimal, "The log index that the node had applied."},
		}},
		{"Interactive", "A recent transaction, interactive or submitted.", &explain.Interactive{}},
		{"Names", "The last minute's transactions, by name and caller.", []field{{"names", "list of Name", "Failing ones first, and then the most frequent."}}},
		{"Name", "The transactions of one name and caller.", &explain.NameStatistics{}},
		{"Ending", "How a transaction ended. The statistics, the alerts and the leader's log use the same values.", &ending.Ending{}},
		{"Time", "A part of the duration of a slow transaction.", &explain.TimeSpent{}},
		{"Call", "A request of a caller to a service.", &explain.Call{}},
		{"Event", "A transaction entered a state, or was in it when the watch began.", []field{
			{"kind", "string", "CHANGED or EXISTING."},
			{"token", "string", "The value for --resume to continue after this event; empty if EXISTING."},
			{"transaction", "Transaction", "As of the event, without results."},
		}},
		{"Explanation", "The history of a transaction, with suggested actions.", &explain.Explanation{}},
		{"Moment", "An entry of the timeline.", &explain.Moment{}},
		{"Waiting", "A branch that has yet to vote or to acknowledge.", &explain.PendingBranch{}},
		{"OtherRun", "A run that took part in a wait for a lock.", &explain.OtherRun{}},
		{"Sessions", "What is running in the databases.", &explain.Sessions{}},
		{"Session", "A branch, or another transaction that waits for a lock or blocks one that waits.", &explain.Session{}},
		{"Blocker", "A session of the same participant for which another one waits.", &explain.Blocker{}},
		{"Unlisted", "A database whose sessions are missing from a list.", &explain.Unlisted{}},
		{"Blocked", "A transaction, or a session at a participant, that waits for a lock.", &explain.Blocked{}},
		{"Advice", "A suggested action.", &explain.Advice{}},
		{"Settings", "The configuration of a command.", []field{{"settings", "list of Setting", ""}}},
		{"Setting", "One setting of a command.", &printedSetting{}},
		{"Certificates", "Credentials files.", []field{{"certificates", "list of Certificate", ""}}},
		{"Certificate", "One credentials file.", &certificate{}},
		{"Policy", "The grants, tokens and revocations.", &pb.Policy{}},
		{"Grant", "What an identity may do.", &pb.Grant{}},
		{"Revocation", "An identity or a certificate.", &pb.Revocation{}},
		{"NewToken", "A token with its secret.", &pb.CreateTokenResponse{}},
		{"Token", "A bearer token.", &pb.Token{}},
		{"AuditRecords", "A page of the audit log.", &pb.ListAuditResponse{}},
		{"AuditRecord", "One action of an operator.", &pb.AuditRecord{}},
		{"Retried", "The result of a retry.", &pb.RetryResponse{}},
		{"Cluster", "The status of the cluster according to the leader, or else the most up-to-date node.", []field{
			{"cluster_id", "string", ""}, {"generation", "number", ""},
			{"leader", "string", "The id of the leader; empty if no leader is ready."},
			{"term", decimal, ""},
			{"in_doubt", decimal, "Transactions that are not finished."},
			{"needs_operator", decimal, "Transactions that need an operator."},
			{"alerts", "number", "Alerts of all nodes that answered."},
			{"nodes", "list of Node", ""},
		}},
		{"Node", "The response of one node.", []field{
			{"address", "string", "The address that was queried."},
			{"status", "Status", "Absent if the node did not respond." + optional},
			{"lag", decimal, "Committed log entries that the node has not applied." + optional},
			{"error", "Error", "Why the node did not respond." + optional},
		}},
		{"Status", "The status that a node reports.", &pb.StatusResponse{}},
		{"NodeInfo", "A member of the cluster, as known to the reporting node.", &pb.NodeInfo{}},
		{"Error", "The error of a failed request.", &errorInfo{}},
		{"Bootstrapped", "A new cluster.", &pb.BootstrapResponse{}},
		{"Transferred", "The result of a leadership transfer.", &pb.TransferLeadershipResponse{}},
		{"Participants", "The registry.", []field{{"participants", "list of Participant", ""}}},
		{"Participant", "One participant.", &pb.ParticipantInfo{}},
		{"EndpointState", "The result of the leader's last check of an endpoint.", &pb.EndpointState{}},
		{"PreparedLists", "The prepared transactions in the participants' databases.", []field{{"participants", "list of PreparedList", ""}}},
		{"PreparedList", "The prepared transactions in one participant's database.", []field{
			{"participant", "string", ""},
			{"capacity", "number", "How many prepared transactions the database can hold; 0 if unlimited."},
			{"horizon", "string", "The cleanup that the oldest prepared transaction holds back; empty if none."},
			{"prepared", "list of PreparedTransaction", "The oldest first."},
			{"error", "Error", "Why the participant did not answer." + optional},
		}},
		{"PreparedTransaction", "A prepared transaction in a database.", &pb.PreparedTransaction{}},
		{"Findings", "The results of all checks.", []field{
			{"findings", "list of Finding", "Most severe first. FINE findings appear only with --all."},
			{"looked_at", "number", "The number of checks."},
		}},
		{"Finding", "The result of one check.", &doctor.Finding{}},
		{"DatabaseCheck", "The result of a database check.", &databaseCheck{}},
		{"DatabaseFinding", "A hazard in a database, or something that could not be checked.", &schema.Finding{}},
		{"BlindSpot", "A finding that could hide an escaped write from a rollback check.", &pb.Finding{}},
		{"Database", "The server that a participant's database is on.", &pb.DatabaseInfo{}},
		{"LostCommits", "The commits that a database has lost.", &pb.ListLostCommitsResponse{}},
		{"LostCommit", "A committed transaction of which a database lacks its part.", &pb.LostCommit{}},
		{"Backup", "The contents of a backup.", &backup.Summary{}},
		{"Dump", "The manifest of a dump.", &dump.Manifest{}},
		{"DumpFile", "The dump of one database.", &dump.File{}},
		{"RestorePoint", "A restore point. The field cluster is set only in its file.", &pb.RestorePoint{}},
		{"RecoveryTarget", "Where the recovery of one database must stop.", &pb.RecoveryTarget{}},
		{"Items", "Keys of a KV participant.", []field{{"items", "list of Item", ""}}},
		{"Item", "One key.", []field{
			{"key", "string", ""}, {"exists", "boolean", ""},
			{"value", "any JSON", "Absent if the key does not exist." + optional},
		}},
		{"Dev", "What dev prints when it is ready, always on one line.", &dev.Ready{}},
		{"RollbackCheck", "The result of a rollback check.", &pb.RollbackCheck{}},
		{"Version", "This program.", []field{
			{"version", "string", ""}, {"commit", "string", ""}, {"go", "string", ""},
			{"max_cluster_version", "number", "The highest cluster version that it supports."},
			{"upgrade_level", "number", "The changelog's steps of higher levels apply when you upgrade it."},
		}},
		{"Alerts", "The active alerts.", &pb.ListAlertsResponse{}},
		{"Alert", "A problem that needs attention.", &pb.Alert{}},
	}
	for _, s := range all {
		d.names[reflect.TypeOf(s.value).Elem()] = s.name
	}
	for _, s := range all {
		if fields, ok := s.value.([]field); ok {
			d.shapes = append(d.shapes, shape{s.name, s.about, fields})
		} else {
			d.add(reflect.TypeOf(s.value).Elem(), s.about)
		}
	}
	return d.shapes
})

// describer derives shapes from structs and their source comments.
type describer struct {
	shapes   []shape
	names    map[reflect.Type]string
	comments map[string]map[string]string // of Type and Type.Field, by package
}

func (d *describer) comment(t reflect.Type, field string) string {
	if d.comments[t.PkgPath()] == nil {
		d.comments[t.PkgPath()] = structComments(strings.Replace(t.PkgPath(), "github.com/concordat-tx/concordat", "../..", 1))
	}
	return d.comments[t.PkgPath()][t.Name()+field]
}

func (d *describer) add(t reflect.Type, about string) {
	s := shape{name: d.names[t], about: about}
	at := len(d.shapes)
	d.shapes = append(d.shapes, s)
	for i := range t.NumField() {
		f := t.Field(i)
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		_, isMessage := f.Tag.Lookup("protobuf") // protobuf has its own JSON rules
		switch {
		case name == "" || name == "-":
			continue
		case isMessage && name == "public_key": // never JSON
			s.fields = append(s.fields, field{name + "_base64", "string, base64", d.comment(t, "."+f.Name)})
			continue
		case isMessage && f.Type == reflect.TypeFor[[]byte]():
			s.fields = append(s.fields, field{name, "any JSON", d.comment(t, "."+f.Name) + optional},
				field{name + "_base64", "string, base64", "Instead of `" + name + "`, if that is not JSON." + optional})
			continue
		}
		kind := d.kind(f.Type)
		about := d.comment(t, "."+f.Name)
		if options == "string" || isMessage && kind == "number" && f.Type.Size() == 8 && f.Type.Kind() != reflect.Float64 {
			kind = decimal
		}
		if pointer := f.Type.Kind() == reflect.Pointer; isMessage && pointer || !isMessage && (options == "omitempty" || options == "omitzero") {
			about += optional
		} else if pointer {
			kind += " or null"
		}
		s.fields = append(s.fields, field{name, kind, about})
	}
	d.shapes[at] = s
}

// kind returns the JSON type of t for the reference.
func (d *describer) kind(t reflect.Type) string {
	if enum, ok := reflect.Zero(t).Interface().(protoreflect.Enum); ok {
		var names []string
		for i := range enum.Descriptor().Values().Len() {
			names = append(names, string(enum.Descriptor().Values().Get(i).Name()))
		}
		return "one of " + strings.Join(names, ", ")
	}
	switch t.Kind() {
	case reflect.Pointer:
		return d.kind(t.Elem())
	case reflect.Slice, reflect.Map:
		kind := d.kind(t.Elem())
		if unicode.IsLower(rune(kind[0])) { // not a shape
			kind += "s"
		}
		if t.Kind() == reflect.Map {
			return "object of " + kind
		}
		return "list of " + kind
	case reflect.Struct:
		switch t {
		case reflect.TypeFor[time.Time](), reflect.TypeFor[timestamppb.Timestamp]():
			return timeKind
		case reflect.TypeFor[durationpb.Duration]():
			return `string, seconds such as "1.5s"`
		}
		if d.names[t] == "" {
			d.names[t] = t.Name()
			d.add(t, d.comment(t, ""))
		}
		return d.names[t]
	case reflect.Bool:
		return "boolean"
	case reflect.String:
		return "string"
	}
	return "number"
}

// structComments returns the comments of a package's types and fields, each joined into one line.
func structComments(dir string) map[string]string {
	comments := map[string]string{}
	files, _ := filepath.Glob(filepath.Join(dir, "*.go")) // the pattern is valid
	oneLine := func(text string) string { return strings.Join(strings.Fields(text), " ") }
	for _, name := range files {
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments)
		if err != nil {
			continue // TestReference reports the missing comments
		}
		ast.Inspect(file, func(n ast.Node) bool {
			decl, ok := n.(*ast.GenDecl)
			if !ok || len(decl.Specs) != 1 {
				return true
			}
			spec, ok := decl.Specs[0].(*ast.TypeSpec)
			if !ok {
				return true
			}
			comments[spec.Name.Name] = oneLine(decl.Doc.Text())
			if s, ok := spec.Type.(*ast.StructType); ok {
				for _, f := range s.Fields.List {
					for _, name := range f.Names {
						comments[spec.Name.Name+"."+name.Name] = oneLine(f.Doc.Text() + " " + f.Comment.Text())
					}
				}
			}
			return false
		})
	}
	return comments
}

// checkJSON checks that the output of -o json or jsonl has exactly the documented fields.
func checkJSON(ts *testscript.TestScript, r result, args []string) {
	if args[0] == "env" {
		args = args[1:]
	}
	i := slices.Index(args, "-o")
	if i < 0 || args[0] != "concordat" {
		return
	}
	p, ok := outputs[strings.Join(args[1:min(3, i)], " ")]
	if !ok {
		p, ok = outputs[args[1]]
	}
	if !ok {
		ts.Fatalf("%q prints JSON that is not documented", args)
	}
	name := p.shape
	lines := format(args[i+1]) == formatLines
	if lines && p.lines != "" {
		name = p.lines
	}
	n := 0
	dec := json.NewDecoder(strings.NewReader(r.stdout))
	for ; ; n++ {
		var value any
		if err := dec.Decode(&value); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			ts.Fatalf("not JSON: %v", err)
		}
		ts.Check(checkShape(name, value))
	}
	if rows := strings.Count(r.stdout, "\n"); lines && n != rows || !lines && r.status == 0 && n != 1 {
		ts.Fatalf("%d objects on %d lines", n, rows)
	}
}

// checkShape checks a value against the documented shape.
func checkShape(name string, value any) error {
	list := shapes()
	i := slices.IndexFunc(list, func(s shape) bool { return s.name == name })
	if i < 0 {
		return fmt.Errorf("no shape %q", name)
	}
	if all, ok := value.([]any); ok {
		for _, v := range all {
			if err := checkShape(name, v); err != nil {
				return err
			}
		}
		return nil
	}
	got, ok := value.(map[string]any)
	if !ok {
		return fmt.Errorf("%s: not an object: %v", name, value)
	}
	for _, f := range list[i].fields {
		v, present := got[f.name]
		delete(got, f.name)
		nested := strings.TrimSuffix(strings.TrimPrefix(f.kind, "list of "), " or null")
		switch {
		case !present && !strings.HasSuffix(f.about, optional):
			return fmt.Errorf("%s has no %s", name, f.name)
		case v != nil && unicode.IsUpper(rune(nested[0])):
			if err := checkShape(nested, v); err != nil {
				return fmt.Errorf("%s.%s: %w", name, f.name, err)
			}
		}
	}
	if len(got) > 0 {
		return fmt.Errorf("%s has fields that are not documented: %v", name, got)
	}
	return nil
}

package compat

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	_ "github.com/concordat-tx/concordat/rpc/pb" // registers the protos
)

// An interface is described by facts, one on each line, such as the number and type of a field.
// A later version may add facts, but must keep all that were released.
func keepsFacts(t *testing.T, name string, facts []string) {
	t.Helper()
	create := func() []byte { return encodeFacts(facts) }

	eachRelease(t, name, create, func(t *testing.T, fixture []byte) {
		for _, fact := range lost(lines(fixture), facts) {
			t.Errorf("this was released, and is now changed or gone: %s", fact)
		}
	})
}

func encodeFacts(facts []string) []byte {
	return []byte(strings.Join(slices.Sorted(slices.Values(facts)), "\n") + "\n")
}

func lost(released, current []string) []string {
	return slices.DeleteFunc(slices.Clone(released), func(fact string) bool { return slices.Contains(current, fact) })
}

func lines(text []byte) []string { return strings.Split(strings.TrimSpace(string(text)), "\n") }

// stableMethods are the transaction API, and Cluster.Status, with which the libraries find the leader.
var stableMethods = []string{
	"Coordinator.Submit", "Coordinator.Get", "Coordinator.List", "Coordinator.Watch", "Coordinator.Abort",
	"Coordinator.Check", "Coordinator.Release", "Coordinator.Report", "Cluster.Status",
}

// internalMethods are the other methods, or whole services, that nodes and agents call on their own behalf.
var internalMethods = []string{
	"Participant", "Calls", "Coordinator.Outcomes", "Coordinator.ApplicationOutcomes", "Coordinator.ReportWaits",
	"Cluster.Announce", "Cluster.AddParticipant", "Cluster.RemoveParticipant", "Cluster.ListParticipants", "Cluster.ListAlerts",
	"Membership.AddMember", "Membership.RemoveMember", "Access.GetPolicy", "Access.RecordAudit",
}

func TestGRPC(t *testing.T) {
	keepsFacts(t, "grpc.txt", grpcFacts(stableMethods))
}

// During a rolling upgrade, the nodes and agents of two successive releases call each other. This list is therefore
// not frozen, but -record only adds to it. To remove a field, wait until the oldest release from which an upgrade is
// supported does not need the field, and then delete its line.
func TestRollingUpgradeFromTheLatestRelease(t *testing.T) {
	const path = "testdata/rolling-upgrade.txt"
	facts := grpcFacts(internalMethods)
	if *record != "" {
		must(t, os.WriteFile(path, encodeFacts(append(lost(lines(read(t, path)), facts), facts...)), 0o644))
	}

	for _, fact := range lost(lines(read(t, path)), facts) {
		t.Errorf("a rolling upgrade from the latest release may need this, which is now changed or gone: %s", fact)
	}
}

// grpcFacts describes the named methods and services, and all types that they use.
func grpcFacts(names []string) (facts []string) {
	var files []protoreflect.FileDescriptor
	protoregistry.GlobalFiles.RangeFilesByPackage("concordat.v1", func(file protoreflect.FileDescriptor) bool {
		files = append(files, file)
		return true
	})

	used := typeSet{}
	for _, file := range files {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				m := service.Methods().Get(j)
				if slices.Contains(names, string(service.Name())) || slices.Contains(names, string(service.Name()+"."+m.Name())) {
					facts = append(facts, methodFact(m))
					used.add(m.Input())
					used.add(m.Output())
				}
			}
		}
	}

	for _, descriptor := range files {
		file := protodesc.ToFileDescriptorProto(descriptor)
		for _, fact := range typeFacts("", file.GetMessageType(), file.GetEnumType()) {
			owner := descriptor.Package() + "." + protoreflect.FullName(strings.Fields(fact)[1]).Parent()
			if used[owner] {
				facts = append(facts, fact)
			}
		}
	}
	return facts
}

// typeSet holds the names of messages and enums.
type typeSet map[protoreflect.FullName]bool

// add adds a message and all types that its fields use.
func (s typeSet) add(message protoreflect.MessageDescriptor) {
	if message == nil || s[message.FullName()] {
		return
	}

	s[message.FullName()] = true
	for i := range message.Fields().Len() {
		field := message.Fields().Get(i)
		s.add(field.Message())
		if field.Enum() != nil {
			s[field.Enum().FullName()] = true
		}
	}
}

func methodFact(m protoreflect.MethodDescriptor) string {
	stream := map[bool]string{true: "stream "}
	return fmt.Sprintf("rpc %s.%s(%s.%s) returns (%s.%s)", m.Parent().Name(), m.Name(),
		stream[m.IsStreamingClient()], m.Input().FullName(), stream[m.IsStreamingServer()], m.Output().FullName())
}

func typeFacts(scope string, messages []*descriptorpb.DescriptorProto, enums []*descriptorpb.EnumDescriptorProto) (facts []string) {
	for _, message := range messages {
		name := scope + message.GetName() + "."
		for _, f := range message.GetField() {
			fact := fmt.Sprintf("field %s%s = %d: %s %s%s", name, f.GetName(), f.GetNumber(), f.GetLabel(), f.GetType(), f.GetTypeName())
			if f.OneofIndex != nil {
				fact += " in " + message.GetOneofDecl()[f.GetOneofIndex()].GetName()
			}
			facts = append(facts, fact)
		}
		facts = append(facts, typeFacts(name, message.GetNestedType(), message.GetEnumType())...)
	}

	for _, enum := range enums {
		for _, value := range enum.GetValue() {
			facts = append(facts, fmt.Sprintf("value %s%s.%s = %d", scope, enum.GetName(), value.GetName(), value.GetNumber()))
		}
	}
	return facts
}

// test/http checks that the nodes behave as this OpenAPI document says.
func TestHTTP(t *testing.T) {
	document := decode(t, read(t, root+"node/internal/gateway/openapi.json"))
	keepsFacts(t, "http.txt", stableHTTPFacts(openAPIFacts("", document)))
}

// stableHTTPFacts selects the facts about authentication, the routes of stableMethods, and the components that they use.
func stableHTTPFacts(all []string) (stable []string) {
	prefixes := []string{"components securitySchemes "}
	for _, fact := range all {
		route, operation, _ := strings.Cut(fact, "operationId ")
		if slices.ContainsFunc(stableMethods, func(method string) bool { return strings.HasSuffix(method, "."+operation) }) {
			prefixes = append(prefixes, route)
		}
	}

	for i := 0; i < len(prefixes); i++ { // each reference adds a prefix
		for _, fact := range all {
			if !strings.HasPrefix(fact, prefixes[i]) {
				continue
			}
			stable = append(stable, fact)

			_, target, isReference := strings.Cut(fact, "$ref #/")
			if prefix := strings.ReplaceAll(target, "/", " ") + " "; isReference && !slices.Contains(prefixes, prefix) {
				prefixes = append(prefixes, prefix)
			}
		}
	}
	return stable
}

func decode(t *testing.T, text []byte) (document map[string]any) {
	t.Helper()
	must(t, json.Unmarshal(text, &document))
	return document
}

// openAPIFacts lists each value of a document with its path, apart from the prose.
func openAPIFacts(path string, value any) (facts []string) {
	switch value := value.(type) {
	case map[string]any:
		for key, child := range value {
			isProperty := strings.HasSuffix(path, "properties ")
			isProse := slices.Contains([]string{"description", "summary", "title", "example", "examples", "tags"}, key)
			if isProperty || !isProse {
				facts = append(facts, openAPIFacts(path+key+" ", child)...)
			}
		}
	case []any:
		// One more required field would break old clients, so that list is a single fact.
		if strings.HasSuffix(path, "required ") {
			return []string{fmt.Sprint(path, value)}
		}
		for _, child := range value {
			childPath := path
			if parameter, _ := child.(map[string]any); parameter["name"] != nil {
				childPath += fmt.Sprint(parameter["name"], " ")
			}
			facts = append(facts, openAPIFacts(childPath, child)...)
		}
	default:
		facts = []string{fmt.Sprint(path, value)}
	}
	return facts
}

func TestBreakingChangesAreFound(t *testing.T) {
	const released = `{"description": "old", "required": ["id"], "properties": {"id": {"type": "string"}, "summary": {"enum": ["A", "B"]}}}`
	facts := func(text string) []string { return openAPIFacts("", decode(t, []byte(text))) }

	for _, change := range []struct {
		from, to string
		breaks   bool
	}{
		{`"old"`, `"reworded"`, false},
		{`"B"`, `"B", "C"`, false},
		{`"A", `, ``, true},
		{`"string"`, `"integer"`, true},
		{`"summary"`, `"renamed"`, true},
		{`["id"]`, `["id", "summary"]`, true},
	} {
		found := lost(facts(released), facts(strings.Replace(released, change.from, change.to, 1)))
		if (len(found) > 0) != change.breaks {
			t.Errorf("%+v: found %q", change, found)
		}
	}
}

// The unit tests of all four libraries run these vectors, so keeping them keeps the headers compatible.
func TestHeaders(t *testing.T) {
	var facts []string
	for section, content := range decode(t, read(t, root+"sdk/testdata/headers.json")) {
		vectors, _ := content.([]any)
		for _, vector := range vectors {
			text, err := json.Marshal(vector)
			must(t, err)
			facts = append(facts, section+" "+string(text))
		}
	}
	keepsFacts(t, "headers.txt", facts)
}

// The unit tests of package statements parse or produce these vectors, so keeping them keeps SQL payloads compatible.
func TestSQLPayloads(t *testing.T) {
	paths, err := filepath.Glob(root + "participant/internal/statements/testdata/*.json")
	must(t, err)

	var facts []string
	for _, path := range paths {
		facts = append(facts, lines(read(t, path))...)
	}
	keepsFacts(t, "sql.txt", facts)
}

// Clients compare the reason and the action of an error, which are plain strings in the schemas. Their values are read
// from the part of the error reference that is generated from the source.
func TestErrorNames(t *testing.T) {
	_, section, _ := strings.Cut(string(read(t, root+"docs/reference/errors.md")), "\n## Cluster errors\n")

	var facts []string
	for kind, pattern := range map[string]string{"action": `(?m)^### (\w+)$`, "reason": "(?m)^\\| `(\\w+)` "} {
		for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(section, -1) {
			facts = append(facts, kind+" "+match[1])
		}
	}
	keepsFacts(t, "errors.txt", facts)
}

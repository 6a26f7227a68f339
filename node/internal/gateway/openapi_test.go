package gateway

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var update = flag.Bool("update", false, "rewrite openapi.json and docs/reference/errors.md")

// openapi.json is valid, and follows from the routes and the protos. test/http compares it with real exchanges.
func TestOpenAPI(t *testing.T) {
	var want bytes.Buffer
	enc := json.NewEncoder(&want)
	enc.SetEscapeHTML(false)
	enc.SetIndent("", "  ")
	g := &generator{t: t, comments: map[protoreflect.FullName]string{}, schemas: object{"Error": errorSchema}}
	if err := enc.Encode(g.document()); err != nil {
		t.Fatal(err)
	}
	doc, err := openapi3.NewLoader().LoadFromData(want.Bytes())
	if err == nil {
		err = doc.Validate(t.Context())
	}
	switch {
	case err != nil:
	case *update:
		err = os.WriteFile("openapi.json", want.Bytes(), 0o644)
	case !bytes.Equal(spec, want.Bytes()):
		t.Error("openapi.json is out of date; run go test ./node/internal/gateway -update")
	}
	if err != nil {
		t.Fatal(err)
	}
}

type object = map[string]any

// What the protos cannot say.
var (
	about = "Atomic transactions across several participants. Every node accepts requests and forwards them to the leader if necessary. " +
		"An aborted transaction is a result (status 200), not an error. 64-bit integers are strings in responses, and strings or numbers " +
		"in requests. A request with an unknown, duplicate or mistyped field or parameter is rejected."

	headers = map[string]string{
		timeoutHeader:   "How long to wait for the response, such as 1m30s: 1ms to 1h. The default is 30s, and no limit for a stream. The transaction continues after this timeout.",
		clusterHeader:   "CLUSTER_ID/TIMELINE from GET /v1/cluster; the timeline may be empty. A node of another cluster, or of a restored copy, answers with status 503.",
		reasonHeader:    "An operator's reason, for the audit log. At most 512 bytes.",
		keyHeader:       `An alternative to the id field, such as "order-42": a request with the same key returns the first request's outcome. A key that is a valid id is used as the id; any other key is hashed.`,
		lastEventHeader: "The id of the last event received, as sent by a reconnecting browser. It takes precedence over resume.",
	}

	requiredInRequests = map[protoreflect.Name][]string{
		"Branch": {"participant", "payload"}, "AddParticipantRequest": {"name", "endpoints"}, "ReleaseRequest": {"run"},
	}

	errorSchema = object{"type": "object", "required": []string{"code", "message", "details"}, "properties": object{
		"code":    object{"type": "string", "description": "A canonical gRPC code.", "example": "INVALID_ARGUMENT"},
		"message": object{"type": "string", "description": "What happened and what to do."},
		"details": object{
			"type": "object", "description": "Where applicable, it also has field, limit, txn, since, participant, leader_id and leader_address.",
			"required": []string{"reason", "action", "rejected"}, "additionalProperties": object{"type": "string"},
			"properties": object{
				"reason":   object{"type": "string", "description": "Why the call has failed, as a stable name."},
				"action":   object{"type": "string", "description": "RESEND the same request, RETRY the transaction once this run is known to have failed, or FAIL. Treat another value as FAIL."},
				"rejected": object{"type": "string", "enum": []string{"true", "false"}, "description": "Whether the request is known to have had no effect. An earlier one may have had one."},
			},
		},
	}}
)

// A place is where a value appears. Its JSON form depends on that; see package jsonform.
type place int

const (
	inResponse place = iota
	inBody
	inURL
)

// generator builds the OpenAPI document.
type generator struct {
	t        *testing.T
	comments map[protoreflect.FullName]string // of the protos that were read so far
	schemas  object                           // by name
}

func (g *generator) document() object {
	paths := map[string]object{}
	parameters := object{}
	for _, r := range routes {
		if paths[r.path] == nil {
			paths[r.path] = object{}
		}
		paths[r.path][strings.ToLower(r.method)] = g.operation(r)
	}
	for name, text := range headers {
		parameters[name] = object{"in": "header", "name": name, "description": text, "schema": object{"type": "string"}}
	}
	return object{
		"openapi": "3.0.3", "info": object{"title": "Concordat", "version": "v1", "description": about},
		"security": []object{{}, {"token": []string{}}}, "paths": paths,
		"components": object{
			"schemas": g.schemas, "parameters": parameters,
			"responses": object{"Error": response("An error. Statuses 429 and 503 come with a Retry-After header.", contentJSON, ref("schemas", "Error"))},
			"securitySchemes": object{"token": object{
				"type": "http", "scheme": "bearer", "description": "A token from 'concordat token create'. A request with a client certificate needs none.",
			}},
		},
	}
}

func (g *generator) operation(r *route) object {
	id := string(r.descriptor.Name())
	request := r.descriptor.Input()
	if slices.Contains(r.fromPath, "participant") {
		id += "Participant" // Retry has two routes
	}
	success := response("A successful response.", contentJSON, g.message(r.descriptor.Output(), inResponse))
	if r.descriptor.IsStreamingServer() {
		success = response("Server-sent events. id is the token, event is changed, existing, bookmark or error, data is a WatchEvent as one line of JSON.",
			"text/event-stream", object{"type": "string"})
	}
	op := g.describe(r.descriptor, object{
		"operationId": id, "summary": r.summary, "tags": []protoreflect.Name{r.descriptor.Parent().Name()}, "parameters": g.parameters(r),
		"responses": object{"200": success, "default": ref("responses", "Error")},
	})
	if r.method == http.MethodPost {
		op["requestBody"] = object{"required": !r.bodyless, "content": object{contentJSON: object{"schema": g.message(request, inBody, r.onlyInPath...)}}}
	}
	return op
}

func (g *generator) parameters(r *route) (list []object) {
	for _, f := range fields(r.descriptor.Input()) {
		name := string(f.Name())
		p := g.describe(f, object{"in": "query", "name": name})
		switch {
		case slices.Contains(r.fromPath, name):
			p["in"] = "path"
			p["required"] = true
			p["schema"] = g.value(f, inURL)
		case r.method == http.MethodPost:
			continue
		case name == "states":
			p["name"] = "state"
			p["schema"] = object{"type": "array", "items": object{"type": "string", "enum": slices.Sorted(maps.Keys(jsonform.States))}}
		case name == "order":
			p["schema"] = object{"type": "string", "enum": slices.Sorted(maps.Keys(jsonform.Orders))}
		default:
			p["schema"] = g.value(f, inURL)
		}
		list = append(list, p)
	}
	switch {
	case r.rpc == pb.Coordinator_Submit_FullMethodName:
		list = append(list, ref("parameters", keyHeader))
	case r.descriptor.IsStreamingServer():
		list = append(list, ref("parameters", lastEventHeader))
	case r.rpc == pb.Coordinator_Release_FullMethodName, r.rpc == pb.Coordinator_Check_FullMethodName, r.rpc == pb.Coordinator_Report_FullMethodName:
	case r.method != http.MethodGet:
		list = append(list, ref("parameters", reasonHeader))
	}
	return append(list, ref("parameters", timeoutHeader), ref("parameters", clusterHeader))
}

// message adds the schema of m without the fields in except, and returns a reference to it.
func (g *generator) message(m protoreflect.MessageDescriptor, at place, except ...string) object {
	properties := object{}
	required := requiredInRequests[m.Name()]
	for _, f := range fields(m) {
		name := string(f.Name())
		if slices.Contains(except, name) {
			continue
		}
		properties[name] = g.describe(f, g.value(f, at))
		switch {
		case at != inResponse:
		case f.Kind() == protoreflect.BytesKind:
			properties[name+"_base64"] = object{"type": "string", "format": "byte", "description": "Instead of " + name + ", if that is not JSON."}
		case !f.HasPresence():
			required = append(required, name)
		}
	}
	schema := g.describe(m, object{"type": "object", "properties": properties})
	if len(required) > 0 {
		schema["required"] = required
	}
	if at == inBody {
		schema["additionalProperties"] = false
	}
	g.schemas[string(m.Name())] = schema
	return ref("schemas", string(m.Name()))
}

// value returns the schema of a field.
func (g *generator) value(f protoreflect.FieldDescriptor, at place) object {
	if f.IsList() {
		return object{"type": "array", "items": g.element(f, at)}
	}
	return g.element(f, at)
}

func (g *generator) element(f protoreflect.FieldDescriptor, at place) object {
	switch f.Kind() {
	case protoreflect.StringKind:
		return object{"type": "string"}
	case protoreflect.BoolKind:
		return object{"type": "boolean"}
	case protoreflect.BytesKind:
		return object{"nullable": true} // any JSON
	case protoreflect.DoubleKind:
		return object{"type": "number", "format": "double"}
	case protoreflect.Uint32Kind:
		return object{"type": "integer", "format": "int64", "minimum": 0}
	case protoreflect.Uint64Kind:
		if at == inBody {
			return object{"oneOf": []object{{"type": "integer", "minimum": 0}, {"type": "string", "pattern": "^[0-9]+$"}}}
		}
		return object{"type": "string", "format": "uint64"}
	case protoreflect.EnumKind:
		return g.enum(f.Enum())
	case protoreflect.MessageKind:
		switch name := f.Message().FullName(); {
		case name == "google.protobuf.Timestamp":
			return object{"type": "string", "format": "date-time"}
		case name == "google.protobuf.Duration" && at == inResponse:
			return object{"type": "string", "pattern": `^-?[0-9]+(\.[0-9]+)?s$`}
		case name == "google.protobuf.Duration":
			return object{"type": "string", "pattern": `^([0-9]+(\.[0-9]*)?(ns|us|µs|ms|s|m|h))+$`, "example": "1m30s"}
		case !f.IsMap():
			return g.message(f.Message(), at)
		}
	}
	g.t.Fatalf("%s has a type that the generator does not know", f.FullName())
	return nil
}

// enum adds the schema of e, and returns a reference to it.
func (g *generator) enum(e protoreflect.EnumDescriptor) object {
	var names []protoreflect.Name
	text := g.comment(e) + "\n"
	for i := range e.Values().Len() {
		v := e.Values().Get(i)
		if names = append(names, v.Name()); g.comment(v) != "" {
			text += fmt.Sprintf("\n- %s: %s", v.Name(), g.comment(v))
		}
	}
	g.schemas[string(e.Name())] = withDescription(object{"type": "string", "enum": names, "default": names[0]}, strings.TrimSpace(text))
	return ref("schemas", string(e.Name()))
}

func (g *generator) describe(d protoreflect.Descriptor, o object) object {
	return withDescription(o, g.comment(d))
}

func withDescription(o object, text string) object {
	if text == "" {
		return o
	}
	if o["$ref"] != nil { // OpenAPI 3.0 ignores the siblings of a reference
		o = object{"allOf": []object{o}}
	}
	o["description"] = text
	return o
}

var (
	// declaration matches a line of a proto that declares a block, a method, a field or a value of an enum.
	declaration = regexp.MustCompile(`^(?:(message|enum|service) (\w+)|rpc (\w+)|(?:.* )?(\w+) = \d+;)`)
	// ruleNumber matches a reference to docs/design/protocol.md or docs/design/interactive-protocol.md.
	ruleNumber = regexp.MustCompile(` \([PA]\d+\)`)
)

// comment returns the comment above d as one line. The compiled descriptors have none, so it reads the proto file.
func (g *generator) comment(d protoreflect.Descriptor) string {
	name := d.Parent().FullName().Append(d.Name()) // unlike FullName, it includes the enum of a value
	if _, read := g.comments[name]; !read {
		g.readComments(d.ParentFile())
	}
	return g.comments[name]
}

func (g *generator) readComments(file protoreflect.FileDescriptor) {
	source, err := os.ReadFile("../../../rpc/proto/" + file.Path())
	if err != nil {
		g.t.Fatal(err)
	}
	var words []string
	scope := file.Package()
	for line := range strings.Lines(string(source)) {
		line = strings.TrimSpace(line)
		if text, isComment := strings.CutPrefix(line, "//"); isComment {
			words = append(words, strings.Fields(text)...)
			continue
		}
		if m := declaration.FindStringSubmatch(line); m != nil {
			name := scope.Append(protoreflect.Name(m[2] + m[3] + m[4]))
			g.comments[name] = ruleNumber.ReplaceAllString(strings.Join(words, " "), "")
			if m[1] != "" {
				scope = name
			}
		}
		if words = nil; strings.HasSuffix(line, "}") {
			scope = scope.Parent()
		}
	}
}

func fields(m protoreflect.MessageDescriptor) (list []protoreflect.FieldDescriptor) {
	for i := range m.Fields().Len() {
		list = append(list, m.Fields().Get(i))
	}
	return list
}

func ref(kind, name string) object { return object{"$ref": "#/components/" + kind + "/" + name} }

func response(text, contentType string, schema object) object {
	return object{"description": text, "content": object{contentType: object{"schema": schema}}}
}

package jsonform

import (
	"maps"
	"net/url"
	"slices"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// States maps the short state names of a query to states. Queries also accept the full enum names.
var States = map[string][]pb.State{
	"preparing":          {pb.State_STATE_PREPARING},
	"committing":         {pb.State_STATE_COMMITTING},
	"aborting":           {pb.State_STATE_ABORTING},
	"committed":          {pb.State_STATE_COMMITTED},
	"aborted":            {pb.State_STATE_ABORTED},
	"may-have-committed": {pb.State_STATE_MAY_HAVE_COMMITTED},
	"unfinished":         {pb.State_STATE_PREPARING, pb.State_STATE_COMMITTING, pb.State_STATE_ABORTING},
}

// Orders maps the short order names of a query to orders. Queries also accept the full enum names.
var Orders = map[string]pb.Order{
	"id": pb.Order_ORDER_UNSPECIFIED, "oldest": pb.Order_OLDEST_FIRST, "newest": pb.Order_NEWEST_FIRST,
}

// ParseQuery decodes a URL's query string into an empty message, as strictly as Parse. Only the parameters of list
// fields may be repeated. The fields in except come from the URL's path and are rejected here.
func ParseQuery(raw string, into proto.Message, except ...string) error {
	values, err := url.ParseQuery(raw)
	if err != nil {
		return badField("query", "name=value&…, percent-encoded", excerpt(err.Error()))
	}
	m := into.ProtoReflect()
	names := namesOf(m.Descriptor().Fields(), except)
	if i := slices.Index(names, "states"); i >= 0 {
		names[i] = "state" // state=a&state=b, or state=a,b
	}
	// Sort, so that the error is deterministic.
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if !slices.Contains(names, name) {
			return badField(excerpt(name), oneOf(names), "an unknown parameter")
		}
		if err := setParameter(m, name, values[name]); err != nil {
			return err
		}
	}
	return nil
}

func setParameter(m protoreflect.Message, name string, values []string) error {
	if name == "state" {
		return setStates(m, values)
	}
	field := m.Descriptor().Fields().ByName(protoreflect.Name(name))
	if len(values) > 1 && !field.IsList() {
		return badField(name, "a single value", "several")
	}
	for _, text := range values {
		if !utf8.ValidString(text) {
			return badField(name, "UTF-8", excerpt(text))
		}
		if order, ok := Orders[text]; ok && name == "order" {
			text = order.String()
		}
		switch v, err := parseText(name, text, field); {
		case err != nil && name == "order":
			return badField(name, "id, oldest or newest", excerpt(text))
		case err != nil:
			return err
		case field.IsList():
			m.Mutable(field).List().Append(v)
		default:
			m.Set(field, v)
		}
	}
	return nil
}

func setStates(m protoreflect.Message, values []string) error {
	list := m.Mutable(m.Descriptor().Fields().ByName("states")).List()
	for text := range strings.SplitSeq(strings.Join(values, ","), ",") {
		states := States[text]
		if full := pb.State_value[text]; full != 0 {
			states = []pb.State{pb.State(full)}
		}
		if states == nil {
			return badField("state", "preparing, committing, aborting, committed, aborted, may-have-committed or unfinished", excerpt(text))
		}
		for _, s := range states {
			list.Append(protoreflect.ValueOfEnum(s.Number()))
		}
	}
	return nil
}

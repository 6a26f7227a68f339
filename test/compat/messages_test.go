package compat

import (
	"regexp"
	"testing"

	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	_ "github.com/concordat-tx/concordat/participant/kv" // registers the protos of the log and of the journal
)

// The messages in the Raft log, in snapshots, and in the journals of all participants keep the numbers and types of their
// fields. Names are not stored, so a field may be renamed.
func TestStoredMessages(t *testing.T) {
	fieldName := regexp.MustCompile(`\.\w+ = `)

	var facts []string
	for _, name := range []protoreflect.FullName{"concordat.log.v1", "concordat.journal.v1"} {
		protoregistry.GlobalFiles.RangeFilesByPackage(name, func(descriptor protoreflect.FileDescriptor) bool {
			file := protodesc.ToFileDescriptorProto(descriptor)
			for _, fact := range typeFacts(string(name)+".", file.GetMessageType(), file.GetEnumType()) {
				facts = append(facts, fieldName.ReplaceAllString(fact, " "))
			}
			return true
		})
	}
	keepsFacts(t, "messages.txt", facts)
}

package limit

import (
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// The nested messages and list elements of a request may take decodedBase bytes of memory, plus decodedFactor times the
// size of the request. Its strings may additionally take up to the size of the request.
const decodedBase, decodedFactor = 40 << 10, 8

// Unmarshal is proto.Unmarshal for a request. It refuses one with so many small elements that it would take more than
// 64 KiB plus ten times its size: an empty message has 2 bytes on the wire and about 100 in memory.
func Unmarshal(request []byte, m proto.Message) error {
	const worst = 256 // bytes of memory for one byte of a request
	if len(request) > decodedBase/worst && decodedSize(request, m.ProtoReflect().Descriptor()) > decodedBase+decodedFactor*len(request) {
		return fmt.Errorf("its lists have too many elements for its %d bytes; leave out the empty ones, or send fewer", len(request))
	}
	return proto.Unmarshal(request, m)
}

// decodedSize estimates the memory of the nested messages and list elements in b. It stops at a malformed field,
// which proto.Unmarshal reports. No request has a recursive type, so the depth is small.
func decodedSize(b []byte, message protoreflect.MessageDescriptor) (size int) {
	const messageBytes, fieldBytes, elementBytes, enumBytes = 56, 16, 32, 4
	for len(b) > 0 {
		number, kind, n := protowire.ConsumeField(b)
		if n < 0 {
			break
		}
		_, _, tag := protowire.ConsumeTag(b)
		switch field := message.Fields().ByNumber(number); {
		case field == nil:
		case field.Message() != nil && kind == protowire.BytesType:
			nested, _ := protowire.ConsumeBytes(b[tag:])
			size += messageBytes + fieldBytes*field.Message().Fields().Len() + decodedSize(nested, field.Message())
		case field.IsPacked():
			size += elementBytes + enumBytes*n
		case field.IsList():
			size += elementBytes
		}
		b = b[n:]
	}
	return size
}

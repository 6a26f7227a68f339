package mux

import (
	"errors"
	"fmt"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/limit"
)

// Field numbers from calls.proto. Frames are encoded by hand so that a message is serialized once, directly into
// its frame, and decoded in place. The generated code would make a call a quarter more expensive.
const (
	frameItems protowire.Number = 1 // CallFrame.calls, AnswerFrame.answers

	callNumber   protowire.Number = 1
	callMethod   protowire.Number = 2
	callRequest  protowire.Number = 3
	callTimeout  protowire.Number = 4
	callMetadata protowire.Number = 5

	answerNumber   protowire.Number = 1
	answerResponse protowire.Number = 2
	answerStatus   protowire.Number = 3
)

// carriedCall is a decoded pb.CarriedCall. Its byte slices alias the frame.
type carriedCall struct {
	number    uint64
	method    []byte
	request   []byte
	timeoutUs uint64
	metadata  []string
}

func (c *carriedCall) timeout() time.Duration {
	if c.timeoutUs == 0 || c.timeoutUs > uint64(forever/time.Microsecond) {
		return forever
	}
	return time.Duration(c.timeoutUs) * time.Microsecond
}

// carriedAnswer is a decoded pb.CarriedAnswer. Its byte slices alias the frame.
type carriedAnswer struct {
	number   uint64
	response []byte
	status   []byte
}

// callHeader is a call without its request.
type callHeader struct {
	number    uint64
	method    string
	timeoutUs uint64
	metadata  []string
}

// appendCall appends a call to a frame. request may be nil; see appendItem for size.
func appendCall(frame []byte, c *callHeader, request proto.Message, size int) ([]byte, error) {
	// Both buffers start on the stack. A long method name or large metadata moves one to the heap.
	before := appendVarint(make([]byte, 0, 128), callNumber, c.number)
	if c.method != "" {
		before = append(appendLength(before, callMethod, len(c.method)), c.method...)
	}
	after := appendVarint(make([]byte, 0, 512), callTimeout, c.timeoutUs)
	for _, s := range c.metadata {
		after = append(appendLength(after, callMetadata, len(s)), s...)
	}
	return appendItem(frame, before, callRequest, request, size, after)
}

// appendAnswer appends a response or a status, depending on field, to a frame.
func appendAnswer(frame []byte, number uint64, field protowire.Number, message proto.Message, size int) ([]byte, error) {
	return appendItem(frame, appendVarint(make([]byte, 0, 32), answerNumber, number), field, message, size, nil)
}

// appendItem appends an item that has a message between two runs of encoded fields. It uses cached sizes, so size
// must come from a fresh proto.Size call.
func appendItem(frame, before []byte, field protowire.Number, message proto.Message, size int, after []byte) ([]byte, error) {
	if size > 0 {
		before = appendLength(before, field, size)
	}
	frame = append(appendLength(frame, frameItems, len(before)+size+len(after)), before...)
	b, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(frame, message)
	if written := len(b) - len(frame); err == nil && written != size {
		err = fmt.Errorf("message modified during encoding: its size changed from %d to %d bytes", size, written)
	}
	return append(b, after...), err
}

// appendLength starts a length-delimited field of size bytes.
func appendLength(b []byte, field protowire.Number, size int) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.BytesType), uint64(size))
}

func appendVarint(b []byte, field protowire.Number, v uint64) []byte {
	if v == 0 {
		return b
	}
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.VarintType), v)
}

// readItems decodes each call or answer of a frame with read, and passes it to use before it decodes the next one. A
// list of all items could take 40 times the size of the frame.
func readItems[T any](frame []byte, read func(item []byte) (T, error), use func(T)) error {
	return readFields(frame, func(field protowire.Number, bytes []byte, _ uint64) error {
		if field != frameItems || bytes == nil {
			return nil
		}
		item, err := read(bytes)
		if err == nil {
			use(item)
		}
		return err
	})
}

func readCall(item []byte) (c carriedCall, err error) {
	metadataBytes := 0
	err = readFields(item, func(field protowire.Number, bytes []byte, v uint64) error {
		switch {
		case field == callNumber && bytes == nil:
			c.number = v
		case field == callMethod && bytes != nil:
			c.method = bytes
			return checkUTF8(bytes)
		case field == callRequest && bytes != nil:
			c.request = bytes
		case field == callTimeout && bytes == nil:
			c.timeoutUs = v
		case field == callMetadata && bytes != nil:
			if metadataBytes += len(bytes) + 16; metadataBytes > limit.MaxHeaderBytes { // HTTP/2 adds 32 to a name and its value
				return fmt.Errorf("the metadata of a call may have at most %d bytes", limit.MaxHeaderBytes)
			}
			c.metadata = append(c.metadata, string(bytes))
			return checkUTF8(bytes)
		}
		return nil
	})
	return c, err
}

func readAnswer(item []byte) (a carriedAnswer, err error) {
	err = readFields(item, func(field protowire.Number, bytes []byte, v uint64) error {
		switch {
		case field == answerNumber && bytes == nil:
			a.number = v
		case field == answerResponse && bytes != nil:
			a.response = bytes
		case field == answerStatus && bytes != nil:
			a.status = bytes
		}
		return nil
	})
	return a, err
}

// readFields calls each for every varint field (bytes is nil) and length-delimited field (bytes is not nil) of a
// message. It skips fields of other types.
func readFields(message []byte, each func(field protowire.Number, bytes []byte, v uint64) error) error {
	for len(message) > 0 {
		field, kind, n := protowire.ConsumeTag(message)
		if n < 0 {
			return protowire.ParseError(n)
		}
		if field > protowire.MaxValidNumber {
			return errors.New("field number out of range")
		}
		message = message[n:]
		var bytes []byte
		var v uint64
		switch kind {
		case protowire.VarintType:
			v, n = protowire.ConsumeVarint(message)
		case protowire.BytesType:
			bytes, n = protowire.ConsumeBytes(message)
		default:
			if n = protowire.ConsumeFieldValue(field, kind, message); n >= 0 {
				message = message[n:]
				continue
			}
		}
		if n < 0 {
			return protowire.ParseError(n)
		}
		message = message[n:]
		if err := each(field, bytes, v); err != nil {
			return err
		}
	}
	return nil
}

func checkUTF8(b []byte) error {
	if !utf8.Valid(b) {
		return errors.New("string is not valid UTF-8")
	}
	return nil
}

// inFramePool has buffers of at most twice the size that is needed. gRPC's default pool would take 1 MiB for 33 KiB.
var inFramePool = mem.NewTieredBufferPool(2<<10, 4<<10, 8<<10, 16<<10, 32<<10, 64<<10, 128<<10, 256<<10, 512<<10, 1<<20)

type frameCodec struct{ encoding.CodecV2 }

// Codec passes a frame, which is a mem.Buffer, through unchanged and encodes all other messages as protobuf.
var Codec encoding.CodecV2 = frameCodec{encoding.GetCodecV2(grpcproto.Name)}

func (c frameCodec) Marshal(v any) (mem.BufferSlice, error) {
	if frame, ok := v.(mem.Buffer); ok {
		return mem.BufferSlice{frame}, nil
	}
	return c.CodecV2.Marshal(v)
}

func (c frameCodec) Unmarshal(data mem.BufferSlice, v any) error {
	if frame, ok := v.(*mem.Buffer); ok {
		*frame = data.MaterializeToBuffer(inFramePool)
		return nil
	}
	return c.CodecV2.Unmarshal(data, v)
}

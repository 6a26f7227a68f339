package inprocess

import (
	"bytes"
	"fmt"
	"math"
	"runtime"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
)

// The tests of this file measure the heap of the process, so they are not parallel.

// checkMemory fails if measure exceeds what a request may cost in each of five tries. Other goroutines disturb single tries.
func checkMemory(t *testing.T, name string, requestBytes int, measure func() int) {
	t.Helper()
	least := math.MaxInt
	allowed := 64<<10 + 10*requestBytes
	for range 5 {
		if least = min(least, measure()); least <= allowed {
			return
		}
	}
	t.Errorf("%s: a request of %d bytes takes %d, more than %d", name, requestBytes, least, allowed)
}

// allocated returns a measure of all that f allocates, including garbage.
func allocated(f func()) func() int {
	return func() int {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		f()
		runtime.ReadMemStats(&after)
		return int(after.TotalAlloc - before.TotalAlloc)
	}
}

// kept returns a measure of the result of decode. A request that is refused keeps nothing.
func kept[T any](decode func() (T, error)) func() int {
	return func() int {
		var with, without runtime.MemStats
		result, err := decode()
		if err != nil {
			return 0
		}
		runtime.GC()
		runtime.GC() // empties the pools
		runtime.ReadMemStats(&with)
		runtime.KeepAlive(result)
		runtime.GC()
		runtime.ReadMemStats(&without)
		return int(with.HeapAlloc) - int(without.HeapAlloc)
	}
}

func bytesField(number protowire.Number, content []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), content)
}

// longLists returns a request for each list in a message, at any depth. The list has count elements, each with the
// given content. An element that is a message also has all its nested messages.
func longLists(message protoreflect.MessageDescriptor, count int, content []byte) map[string][]byte {
	requests := map[string][]byte{}
	for i := range message.Fields().Len() {
		field := message.Fields().Get(i)
		element := slices.Clone(content)
		if nested := field.Message(); nested != nil {
			for name, request := range longLists(nested, count, content) {
				requests[string(field.Name())+"."+name] = bytesField(field.Number(), request)
			}
			for k := range nested.Fields().Len() {
				if inner := nested.Fields().Get(k); inner.Message() != nil {
					element = append(element, bytesField(inner.Number(), nil)...)
				}
			}
		}
		if field.IsList() || field.IsMap() {
			requests[string(field.Name())] = bytes.Repeat(bytesField(field.Number(), element), count)
		}
	}
	return requests
}

// allMethods returns the methods of all services by their full names.
func allMethods() map[string]protoreflect.MethodDescriptor {
	methods := map[string]protoreflect.MethodDescriptor{}
	protoregistry.GlobalFiles.RangeFilesByPackage("concordat.v1", func(file protoreflect.FileDescriptor) bool {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for k := range service.Methods().Len() {
				methods[fmt.Sprintf("/%s/%s", service.FullName(), service.Methods().Get(k).Name())] = service.Methods().Get(k)
			}
		}
		return true
	})
	return methods
}

// rawCodec sends bytes as they are, and drops responses.
type rawCodec struct{}

func (rawCodec) Name() string { return "proto" }
func (rawCodec) Marshal(v any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(v.([]byte))}, nil
}
func (rawCodec) Unmarshal(mem.BufferSlice, any) error { return nil }

// No list of empty elements, in any method of a node or a participant, plain or multiplexed, makes the server allocate
// more than 64 KiB plus ten times the request. This includes the calls of a frame and their metadata.
func TestMemoryOfRequests(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "p")
		config := certs.TLSConfig().Clone()
		config.InsecureSkipVerify = true // a participant's certificate names no host
		for _, address := range []string{env.members[0].address, env.participants["p"].address} {
			conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithContextDialer(env.network.dialDirectly), grpc.WithTransportCredentials(credentials.NewTLS(config)))
			env.must(err)
			defer conn.Close()
			send := func(method string, request []byte, opts ...grpc.CallOption) (err error) {
				stream, err := conn.NewStream(env.ctx(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method, append(opts, grpc.ForceCodecV2(rawCodec{}))...)
				env.must(err)
				_ = stream.SendMsg(request) // RecvMsg returns the error
				_ = stream.CloseSend()
				if err = stream.RecvMsg(nil); method == pb.Calls_Carry_FullMethodName && err == nil {
					err = stream.RecvMsg(nil)
				}
				return err
			}
			lists := 0
			for method, d := range allMethods() {
				for list, request := range longLists(d.Input(), 100_000, nil) {
					lists++
					frame := bytesField(1, append(bytesField(2, []byte(method)), bytesField(3, request)...))
					checkMemory(t, method+" "+list, len(request), allocated(func() { _ = send(method, request) }))
					checkMemory(t, method+" "+list+", multiplexed", len(frame), allocated(func() { _ = send(pb.Calls_Carry_FullMethodName, frame) }))
				}
			}
			if lists < 10 {
				t.Errorf("only %d lists were found", lists)
			}
			if err := send(pb.KV_Read_FullMethodName, bytesField(1, make([]byte, 500_000)), grpc.UseCompressor(gzip.Name)); status.Code(err) != codes.Unimplemented {
				t.Errorf("a compressed request: %v", err)
			}
		}
	})
}

// A request that is accepted keeps at most 64 KiB plus ten times its size, as protobuf, as JSON and as a payload.
func TestMemoryOfDecodedRequests(t *testing.T) {
	for method, d := range allMethods() {
		if method == pb.Calls_Carry_FullMethodName { // its frames are never decoded as a whole
			continue
		}
		for _, count := range []int{400, 3000} {
			// Find the shortest elements that are accepted. As a message, the content is unknown fields.
			accepted := map[string]bool{}
			lists := len(longLists(d.Input(), 1, nil))
			for size := 0; size < 20 && len(accepted) < lists; size++ {
				for list, request := range longLists(d.Input(), count, bytes.Repeat([]byte{15 << 3, 0}, size)) {
					if !accepted[list] && limit.Unmarshal(request, messageOf(d.Input())) == nil {
						accepted[list] = true
						checkMemory(t, method+" "+list, len(request), kept(func() (any, error) {
							m := messageOf(d.Input())
							return m, limit.Unmarshal(request, m)
						}))
					}
				}
			}
			if len(accepted) < lists {
				t.Errorf("%s: %d elements of 38 bytes are accepted only in %v", method, count, accepted)
			}
		}
	}
	list := func(element string, count int) string {
		return "[" + strings.Repeat(element+",", count-1) + element + "]"
	}
	for _, body := range []string{`{"receipts":` + list(`""`, 90_000) + "}", `{"branches":` + list(`{"payload":1}`, 20_000) + "}"} {
		checkMemory(t, body[:20], len(body), kept(func() (*pb.SubmitRequest, error) { return jsonform.ParseSubmit([]byte(body)) }))
	}
	for _, op := range []string{`"put","value":`, `"append","values":`} {
		for _, element := range []string{"1", "100", "1000000"} {
			for _, ops := range []int{1, 6} {
				payload := `{"ops":` + list(`{"key":"k","op":`+op+list(element, 1300)+"}", ops) + "}"
				checkMemory(t, payload[:50], len(payload), kept(func() ([]kvop.Op, error) { return kvop.Parse([]byte(payload)) }))
			}
		}
	}
}

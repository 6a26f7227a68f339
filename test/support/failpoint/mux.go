package failpoint

import (
	"encoding/binary"
	"os"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// carryVariable overrides multiplexing: "always" multiplexes every call, "never" none.
const carryVariable = "CONCORDAT_CARRY"

// CarryNothing reports whether multiplexing is disabled.
func CarryNothing() bool { return os.Getenv(carryVariable) == "never" }

// CarryFrom returns the number of calls in flight at which multiplexing starts, given the product's threshold.
func CarryFrom(threshold int64) int64 {
	if os.Getenv(carryVariable) == "always" {
		return 0
	}
	return threshold
}

// muxCalls tracks the calls on a multiplexed stream.
type muxCalls struct {
	requests, responses []byte           // incomplete messages
	calls               map[uint64]*Call // by number
}

// feed consumes the payload of a DATA frame and returns the calls whose request or response it completes.
func (c *muxCalls) feed(request bool, data []byte) (complete []*Call) {
	const prefix = 5 // gRPC message header: flag and length
	rest := &c.responses
	if request {
		rest = &c.requests
	}
	*rest = append(*rest, data...)
	for len(*rest) >= prefix {
		size := prefix + int(binary.BigEndian.Uint32((*rest)[1:]))
		if len(*rest) < size {
			break
		}
		requests := &pb.CallFrame{}
		responses := &pb.AnswerFrame{}
		frame := proto.Message(responses)
		if request {
			frame = requests
		}
		if err := proto.Unmarshal((*rest)[prefix:size], frame); err != nil {
			panic(err) // the framing is lost
		}
		for _, call := range requests.GetCalls() {
			if call.GetMethod() != "" {
				c.calls[call.GetNumber()] = mustCall(call.GetMethod(), slices.Contains(call.GetMetadata(), hopHeader))
				complete = append(complete, c.calls[call.GetNumber()])
			}
		}
		for _, a := range responses.GetAnswers() {
			if call := c.calls[a.GetNumber()]; call != nil {
				delete(c.calls, a.GetNumber())
				complete = append(complete, call)
			}
		}
		*rest = (*rest)[size:]
	}
	return complete
}

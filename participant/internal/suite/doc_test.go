package suite

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// The page of the protocol must say what to do with every method, answer and reason. The protos describe the fields.
func TestProtocolPageIsComplete(t *testing.T) {
	const path = "../../../docs/design/participant-protocol.md"
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	// The page links to the table of reasons, which users need too.
	errors, err := os.ReadFile("../../../docs/reference/errors.md")
	if err != nil {
		t.Fatal(err)
	}
	_, reasons, _ := strings.Cut(string(errors), "\n### aborted\n")
	reasons, _, _ = strings.Cut(reasons, "\n#")
	page = append(page, reasons...)

	var names []protoreflect.Name
	methods := pb.File_concordat_v1_participant_proto.Services().ByName("Participant").Methods()
	for i := range methods.Len() {
		names = append(names, methods.Get(i).Name())
	}
	for _, enum := range []protoreflect.Enum{pb.BranchOutcome_WAIT, pb.Reason_FAILED} {
		values := enum.Descriptor().Values()
		for i := range values.Len() {
			names = append(names, values.Get(i).Name())
		}
	}

	for _, name := range names {
		mentioned := regexp.MustCompile(`\b` + string(name) + `\b`).Match(page)
		if !mentioned && !strings.HasSuffix(string(name), "_UNSPECIFIED") {
			t.Errorf("%s does not mention %s", path, name)
		}
	}
}

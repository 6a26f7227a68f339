package reports

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// output collects a log. Its Write waits until open is closed.
type output struct {
	open chan struct{}
	mu   sync.Mutex
	text strings.Builder
}

func (o *output) Write(line []byte) (int, error) {
	<-o.open
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.Write(line)
}

func (o *output) want(t *testing.T, n int, part string) {
	t.Helper()
	synctest.Wait()
	o.mu.Lock()
	defer o.mu.Unlock()
	if got := strings.Count(o.text.String(), part); got != n {
		t.Errorf("the log has %q %d times, want %d; it ends with\n%s", part, got, n, o.text.String()[max(0, o.text.Len()-600):])
	}
}

func startLog(t *testing.T) (*endingLog, *output) {
	o := &output{open: make(chan struct{})}
	l := newEndingLog(hclog.New(&hclog.LoggerOptions{Output: o}))
	ctx, stop := context.WithCancel(context.Background())
	t.Cleanup(stop)
	go l.run(ctx)
	return l, o
}

func (l *endingLog) addMany(n int, caller string, failure pb.Report_Failure) {
	r := &reported{id: "id", caller: caller, report: &pb.Report{Failure: failure}}
	for range n {
		l.add(r, r.ending().Result)
	}
}

func TestLineHasItsFields(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, o := startLog(t)
		close(o.open)
		ms := func(n time.Duration) *durationpb.Duration { return durationpb.New(n * time.Millisecond) }
		r := &reported{id: "t-1", caller: "client/shop", participants: []string{"bank", "shop"}, report: &pb.Report{
			Name: `buy\" caller=other`, Duration: ms(900), Retries: 1, Failure: pb.Report_APPLICATION_ERROR, OmittedCalls: 3,
			Calls:  []*pb.Report_Call{{Service: "seats", Status: 201, Duration: ms(20)}, {Service: "payments", Status: 500, Duration: ms(300)}},
			Timing: &pb.Report_Timing{Waited: ms(100), LastRun: ms(500), InCalls: ms(320)},
		}}
		l.add(r, r.ending().Result)
		o.want(t, 1, `[WARN]  transaction failed: txn=t-1 name="buy\\\" caller=other" caller=client/shop result=fault cause="SERVICE_ERROR" `+
			`dependency="payments" party="service" participants="bank,shop" retries=1 duration_ms=900 waiting_ms=100 earlier_runs_ms=300 `+
			`calls_ms=320 own_code_ms=180 calls="seats 201 20ms, payments 500 300ms" omitted_calls=3`+"\n")
	})
}

func TestLinesAreBoundedAndFaultsComeFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, o := startLog(t)
		close(o.open)
		l.addMany(1000, "client/busy", pb.Report_APPLICATION_ERROR)
		l.addMany(250, "client/busy", pb.Report_DEADLOCK)
		l.addMany(1, "client/calm", pb.Report_APPLICATION_ERROR)
		o.want(t, 100, "caller=client/busy result=rollback")
		o.want(t, 200, "caller=client/busy result=fault")
		o.want(t, 1, "caller=client/calm result=rollback")

		// At the sustained rate, faults take every line.
		for range 95 {
			time.Sleep(time.Second / linesPerSecond)
			l.addMany(1, "client/busy", pb.Report_APPLICATION_ERROR)
			l.addMany(1, "client/busy", pb.Report_DEADLOCK)
		}
		time.Sleep(3 * dropsEvery)
		o.want(t, 1, "were not logged")
		o.want(t, 1, "caller=client/busy faults=50 slow_commits=0 rollbacks=995")

		l.addMany(1, "client/busy", pb.Report_APPLICATION_ERROR)
		o.want(t, 101, "caller=client/busy result=rollback")
	})
}

// If add waited for the logger, the bubble would deadlock.
func TestStalledLoggerDelaysNoTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, o := startLog(t)
		l.addMany(1, "client/first", pb.Report_DEADLOCK)
		synctest.Wait()
		for i := range queuedLines {
			l.addMany(1, fmt.Sprint("client/", i), pb.Report_APPLICATION_ERROR)
		}
		for i := range queuedLines {
			l.addMany(1, fmt.Sprint("client/", i), pb.Report_DEADLOCK)
		}

		close(o.open)
		time.Sleep(dropsEvery)
		o.want(t, 1+queuedLines/2, "result=fault")
		o.want(t, queuedLines/2, "faults=1 slow_commits=0 rollbacks=1")
	})
}

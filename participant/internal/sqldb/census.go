package sqldb

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/singleflight"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var (
	preparedOwners = map[pb.PreparedTransaction_Owner]string{
		pb.PreparedTransaction_OURS: "ours", pb.PreparedTransaction_OTHER_PARTICIPANT: "other_participant",
		pb.PreparedTransaction_OTHER_CLUSTER: "other_cluster", pb.PreparedTransaction_FOREIGN: "foreign",
	}
	describePrepared = prometheus.NewDesc("concordat_database_prepared",
		"Number of prepared transactions on the database server, by owner. For MySQL, this metric and the related ones "+
			"are 0 until some transaction has been prepared or idle for about a minute.", []string{"whose"}, nil)
	describeOldest = prometheus.NewDesc("concordat_database_prepared_oldest_seconds",
		"Age of the oldest prepared transaction on the database server, by owner, or 0 if there is none. For "+
			"MySQL and MariaDB, the age is measured from when the agent first saw the transaction.",
		[]string{"whose"}, nil)
	describeBlocked = prometheus.NewDesc("concordat_database_blocked_sessions",
		"Number of database sessions blocked by a prepared transaction, by the transaction's owner. MySQL and "+
			"MariaDB do not identify the blocking transaction, so on those servers the value is 0 unless exactly "+
			"one transaction is prepared.", []string{"whose"}, nil)
	describeCapacity = prometheus.NewDesc("concordat_database_prepared_capacity",
		"Maximum number of prepared transactions that the database server allows (max_prepared_transactions). "+
			"PostgreSQL only.", nil, nil)
	describeUp = prometheus.NewDesc("concordat_database_up",
		"1 if the agent's monitoring query to the database succeeded within 2 seconds during this scrape, "+
			"otherwise 0.", nil, nil)
)

// scrapeTimeout is how long a scrape waits for the census. The other metrics of the process wait with it.
const scrapeTimeout = 2 * time.Second

// CensusCollector is a prometheus.Collector that calls Census on every scrape. A census keeps running after its scrape
// has timed out, and scrapes that arrive meanwhile share its result.
type CensusCollector struct {
	Census func(context.Context) (*pb.CensusResponse, error) // never called concurrently

	running singleflight.Group
	timeout retry.Timeout
}

// census returns nil if the database does not answer in time.
func (c *CensusCollector) census() *pb.CensusResponse {
	result := c.running.DoChan("", func() (any, error) {
		ctx, done := c.timeout.Start(context.Background(), scrapeTimeout)
		defer done()
		return c.Census(ctx)
	})

	select {
	case r := <-result:
		if r.Err == nil {
			return r.Val.(*pb.CensusResponse)
		}
	case <-time.After(scrapeTimeout):
	}
	return nil
}

func (c *CensusCollector) Describe(to chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{describePrepared, describeOldest, describeBlocked, describeCapacity, describeUp} {
		to <- d
	}
}

func (c *CensusCollector) Collect(to chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		to <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}

	census := c.census()
	if census == nil {
		gauge(describeUp, 0)
		return
	}
	gauge(describeUp, 1)

	if capacity := census.GetCapacity(); capacity > 0 {
		gauge(describeCapacity, float64(capacity))
	}
	for owner, whose := range preparedOwners {
		n := 0
		oldest := 0.0
		blocked := 0
		for _, p := range census.GetPrepared() {
			if p.GetOwner() == owner {
				n++
				oldest = max(oldest, p.GetAgeSeconds())
				blocked = blocked + len(p.GetBlocks())
			}
		}
		gauge(describePrepared, float64(n), whose)
		gauge(describeOldest, oldest, whose)
		gauge(describeBlocked, float64(blocked), whose)
	}
}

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
	describePrepared = prometheus.NewDesc("concordat_database_prepared", "Prepared transactions on the database server, by owner.", []string{"whose"}, nil)
	describeOldest   = prometheus.NewDesc("concordat_database_prepared_oldest_seconds", "Age of the oldest prepared transaction; 0 if there is none.", []string{"whose"}, nil)
	describeBlocked  = prometheus.NewDesc("concordat_database_blocked_sessions", "Database sessions blocked by a prepared transaction. In MariaDB and MySQL, reported only while exactly one transaction is prepared, because the server does not identify the blocker.", []string{"whose"}, nil)
	describeCapacity = prometheus.NewDesc("concordat_database_prepared_capacity", "How many transactions can be prepared at the same time.", nil, nil)
	describeUp       = prometheus.NewDesc("concordat_database_up", "1 if the database answered this scrape.", nil, nil)
)

// scrapeTimeout is how long a scrape waits for the census. The other metrics of the process wait with it.
const scrapeTimeout = 2 * time.Second

// CensusCollector is a prometheus.Collector that calls Census on every scrape. A census goes on when its scrape has
// given up, and scrapes that come meanwhile share it.
type CensusCollector struct {
	Database Database

	running singleflight.Group
	timeout retry.Timeout
}

// census returns nil if the database does not answer in time.
func (c *CensusCollector) census() *pb.CensusResponse {
	result := c.running.DoChan("", func() (any, error) {
		ctx, done := c.timeout.Start(context.Background(), scrapeTimeout)
		defer done()
		return c.Database.Census(ctx)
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
	oneIf := map[bool]float64{true: 1}
	census := c.census()
	gauge(describeUp, oneIf[census != nil])
	if census == nil {
		return
	}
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

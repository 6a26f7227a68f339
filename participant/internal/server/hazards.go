package server

import (
	"context"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
)

const (
	// hazardPause is the time between two looks for hazards. PostgreSQL may count a change of its catalog ten seconds late,
	// and the agent must notice it within a minute.
	hazardPause = 15 * time.Second
	// hazardTimeout limits one look, which may scan all stored code.
	hazardTimeout = 5 * time.Minute
)

// hazardLoop checks the database periodically, until ctx ends. It keeps alertUnsafe active while FindHazards reports a hazard.
func (s *Server) hazardLoop(ctx context.Context, db sqldb.HazardFinder) {
	outage := OutageLog{Logger: s.log, Failure: "cannot check the database for new hazards; retrying", Recovered: "the database can be checked again"}
	reported := ""
	for retry.Sleep(ctx, hazardPause) == nil {
		// The endpoint in use looks instead. An agent on standby must still end its own alert.
		if s.standsBy() && reported == "" || s.reach.failing.Load() {
			continue
		}

		limited, cancel := context.WithTimeout(ctx, hazardTimeout)
		hazards, err := db.FindHazards(limited)
		cancel()
		if ctx.Err() != nil {
			return
		}
		if outage.Report(err); err != nil || hazards == reported {
			continue
		}

		if reported = hazards; hazards == "" {
			s.alerts.resolve(resource.Ref{}, alertUnsafe)
			continue
		}
		s.alerts.raise(condition{kind: alertUnsafe, message: "the database can silently break atomicity: run 'concordat database check'"}, resource.Ref{}, "findings", hazards)
		s.alerts.recordFailures(alertUnsafe, resource.Ref{}, 0, errors.New(hazards))
	}
}

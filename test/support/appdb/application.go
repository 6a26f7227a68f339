package appdb

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// parse returns the branches with the given names, sorted.
func parse(names []string) (list []receipt.Branch) {
	slices.Sort(names)
	for _, name := range names {
		b, _ := receipt.ParseBranch(name)
		list = append(list, b)
	}
	return list
}

func (d *data) preparedNames() (names []string) {
	for name, b := range d.branches {
		if b.State == Prepared {
			names = append(names, name)
		}
	}
	return names
}

// Poll implements agent.ApplicationDatabase.
func (c *Conn) Poll(context.Context) (agent.PollResult, error) {
	return query(c, func(s *Server) (agent.PollResult, error) {
		return agent.PollResult{Incarnation: s.name, Branches: len(s.preparedNames()) > 0}, nil
	})
}

// PreparedApplications implements agent.ApplicationDatabase.
func (c *Conn) PreparedApplications(context.Context) ([]receipt.Branch, error) {
	return query(c, func(s *Server) ([]receipt.Branch, error) { return parse(s.preparedNames()), nil })
}

// CommittedApplications implements agent.FailoverDatabase.
func (c *Conn) CommittedApplications(_ context.Context, id string) ([]receipt.Branch, error) {
	return query(c, func(s *Server) ([]receipt.Branch, error) {
		return slices.DeleteFunc(parse(slices.Collect(maps.Keys(s.markers))), func(b receipt.Branch) bool { return b.ID != id }), nil
	})
}

// FindApplications implements agent.FailoverDatabase.
func (c *Conn) FindApplications(_ context.Context, runs []string) ([]receipt.Branch, error) {
	return query(c, func(s *Server) ([]receipt.Branch, error) {
		all := parse(slices.AppendSeq(s.preparedNames(), maps.Keys(s.markers)))
		return slices.DeleteFunc(all, func(b receipt.Branch) bool { return !slices.Contains(runs, b.ID+":"+b.Run) }), nil
	})
}

// SettleApplications implements agent.ApplicationDatabase.
func (c *Conn) SettleApplications(_ context.Context, decisions []agent.ApplicationDecision) ([]resource.Settlement, error) {
	return query(c, func(s *Server) ([]resource.Settlement, error) {
		results := make([]resource.Settlement, len(decisions))
		for i, d := range decisions {
			_, marked := s.markers[d.Name]
			switch prepared := s.branches[d.Name].State == Prepared; {
			case !s.admitted() && (c.target == "" || prepared && d.Presumed):
				results[i].Message = "the instance is not admitted"
			case prepared && s.busy:
				results[i].Message = "another session holds the branch"
			case prepared && d.Presumed && d.Epoch < s.admission.UncheckedBelow:
				results[i] = agent.Kept
			case prepared, d.Commit == marked:
				s.settle(d.Name, d.Commit)
				results[i] = resource.Done
			case d.Commit:
				results[i] = resource.Settlement{Settled: pb.Settled_HEURISTIC_HAZARD, Message: "the branch has no marker"}
			default:
				results[i] = resource.Settlement{Settled: pb.Settled_HEURISTIC_COMMIT, Message: "the branch has a marker"}
			}
		}
		return results, nil
	})
}

// Markers implements agent.ApplicationDatabase.
func (c *Conn) Markers(_ context.Context, after string, limit int) ([]agent.Marker, error) {
	return query(c, func(s *Server) (markers []agent.Marker, _ error) {
		list := parse(slices.DeleteFunc(slices.Collect(maps.Keys(s.markers)), func(name string) bool { return name <= after }))
		for _, b := range list[:min(len(list), limit)] {
			markers = append(markers, agent.Marker{Branch: b, Age: time.Since(s.markers[b.Name])})
		}
		return markers, nil
	})
}

// DeleteMarkers implements agent.ApplicationDatabase.
func (c *Conn) DeleteMarkers(_ context.Context, branches []receipt.Branch) error {
	branches = slices.Clone(branches)
	return exec(c, func(s *Server) error {
		if s.admission.Watermark < c.required {
			return errBehind
		}

		s.write(func(d *data) {
			for _, b := range branches {
				delete(d.markers, b.Name)
			}
		})
		return nil
	})
}

// Census implements agent.Database. It lists only application branches.
func (c *Conn) Census(ctx context.Context) (*pb.CensusResponse, error) {
	branches, err := c.PreparedApplications(ctx)
	census := &pb.CensusResponse{}
	for _, b := range branches {
		census.Prepared = append(census.Prepared, &pb.PreparedTransaction{Name: b.Name, Owner: pb.PreparedTransaction_OURS, Id: b.ID, Run: b.Run, AgeSeconds: -1})
	}
	return census, err
}

package datadir

import "slices"

// Starts is the history of a node's process starts. Peers use it to distinguish a data directory from an older
// copy of the same directory (ADR 0027).
type Starts struct {
	Count uint64 `json:"count"`
	// IDs holds a short random token for each recent start; the last token belongs to the running process. A
	// token is kept until all peers have recorded a later start.
	IDs []string `json:"ids"`
}

// MaxStarts limits len(Starts.IDs), and thereby the size of a handshake message.
const MaxStarts = 256

// Valid reports whether s is well-formed.
func (s Starts) Valid() bool {
	return len(s.IDs) > 0 && len(s.IDs) <= MaxStarts && uint64(len(s.IDs)) <= s.Count
}

// Last returns the token of the latest start.
func (s Starts) Last() string { return s.IDs[len(s.IDs)-1] }

// Next returns s with one more start. At MaxStarts it returns s unchanged, so the node reuses its last token.
func (s Starts) Next() Starts {
	if len(s.IDs) == MaxStarts {
		return s
	}
	return Starts{Count: s.Count + 1, IDs: append(slices.Clone(s.IDs), RandomID()[:8])}
}

// Contains reports whether the history includes the given start. A pruned start matches any id.
func (s Starts) Contains(number uint64, id string) bool {
	if number > s.Count {
		return false
	}
	later := s.Count - number
	return later >= uint64(len(s.IDs)) || s.IDs[uint64(len(s.IDs))-1-later] == id
}

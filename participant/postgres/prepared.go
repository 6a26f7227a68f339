package postgres

import (
	"maps"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/participant"
)

// preparedSet records the xid of each branch that this process has prepared or listed. The status of the xid is
// the only evidence of a manual rollback.
type preparedSet struct {
	mu sync.Mutex // guards the fields below
	// Both are keyed by id. gone holds branches that were settled by another endpoint or manually.
	branches, gone map[string]preparedBranch
}

type preparedBranch struct {
	ref participant.Ref
	xid uint64
}

// maxGone is far above the number of undelivered decisions that a participant can have.
const maxGone = 1 << 16

func (p *preparedSet) add(ref participant.Ref, xid uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.branches == nil {
		p.branches, p.gone = map[string]preparedBranch{}, map[string]preparedBranch{}
	}
	p.branches[ref.ID] = preparedBranch{ref, xid}
	delete(p.gone, ref.ID)
}

func (p *preparedSet) get(id string) (b preparedBranch, known bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if b, known = p.branches[id]; !known {
		b, known = p.gone[id]
	}
	return b, known
}

func (p *preparedSet) count() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.branches)
}

// remove drops the branch of ref.ID unless it is newer than ref.
func (p *preparedSet) remove(ref participant.Ref) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, m := range []map[string]preparedBranch{p.branches, p.gone} {
		if !ref.Attempt.Less(m[ref.ID].ref.Attempt) {
			delete(m, ref.ID)
		}
	}
}

// clear is called when the instance changes, which invalidates the xids.
func (p *preparedSet) clear() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.branches, p.gone = nil, nil
}

func (p *preparedSet) ids() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.branches))
}

// markGone records that the database no longer lists the branches of ids.
func (p *preparedSet) markGone(ids []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, id := range ids {
		b, known := p.branches[id]
		if !known {
			continue
		}
		for old := range p.gone {
			if len(p.gone) < maxGone {
				break
			}
			delete(p.gone, old)
		}
		p.gone[id] = b
		delete(p.branches, id)
	}
}

// widen extends a 32-bit xid to 64 bits, given a full xid less than 2^31 away.
func widen(low uint32, near uint64) uint64 {
	return near + uint64(int64(int32(low-uint32(near))))
}

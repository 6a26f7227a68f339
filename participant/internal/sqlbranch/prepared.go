package sqlbranch

import (
	"maps"
	"sync"

	"github.com/concordat-tx/concordat/participant/resource"
)

// PreparedSet holds the branches that this process has prepared or listed and has not settled. It is the only
// evidence of a manual rollback. The zero value is ready.
type PreparedSet struct {
	mu sync.Mutex // guards the fields below
	// Both are keyed by id. gone holds branches that were settled by another endpoint or manually.
	listed, gone map[string]Prepared
}

// Prepared is a prepared branch.
type Prepared struct {
	resource.Ref
	XID uint64 // PostgreSQL's transaction id
}

// maxGone is far above the number of undelivered decisions that a participant can have.
const maxGone = 1 << 16

// Add records that a branch is prepared.
func (p *PreparedSet) Add(b Prepared) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.listed == nil {
		p.listed = map[string]Prepared{}
		p.gone = map[string]Prepared{}
	}
	p.listed[b.ID] = b
	delete(p.gone, b.ID)
}

// Get returns the branch of id, even if the database no longer lists it.
func (p *PreparedSet) Get(id string) (b Prepared, known bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if b, known = p.listed[id]; !known {
		b, known = p.gone[id]
	}
	return b, known
}

// Count returns the number of branches that are still prepared, as far as this process knows.
func (p *PreparedSet) Count() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.listed)
}

// Remove drops the branch of ref.ID unless it is newer than ref.
func (p *PreparedSet) Remove(ref resource.Ref) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, m := range []map[string]Prepared{p.listed, p.gone} {
		if !ref.Attempt.Less(m[ref.ID].Attempt) {
			delete(m, ref.ID)
		}
	}
}

// Clear drops all branches.
func (p *PreparedSet) Clear() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.listed = nil
	p.gone = nil
}

// Refresh calls list, which must call add for each branch that the database lists. The branches that were prepared
// before and are not listed then count as gone.
func (p *PreparedSet) Refresh(list func(add func(Prepared)) error) error {
	p.mu.Lock()
	missing := maps.Clone(p.listed)
	p.mu.Unlock()
	err := list(func(b Prepared) {
		p.Add(b)
		delete(missing, b.ID)
	})
	if err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for id, b := range missing {
		if p.listed[id] == b {
			p.gone[id] = b
			delete(p.listed, id)
		}
	}
	for id := range p.gone {
		if len(p.gone) <= maxGone {
			break
		}
		delete(p.gone, id)
	}
	return nil
}

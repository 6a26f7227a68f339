package limit

import (
	"container/list"
	"sync"
	"sync/atomic"
)

// Evictions counts the evictions of all Budgets of the process.
var Evictions atomic.Uint64

// Budget divides a capacity among owners. It never refuses or blocks, because idle holders could then lock out
// all others. When the capacity is exceeded, it evicts the least recently used Share of the owner that uses the
// most. A Budget and its Shares are safe for concurrent use.
type Budget struct {
	Capacity int

	mu       sync.Mutex // guards the fields below, and all accounts and shares
	used     int
	accounts map[string]*account // by owner
}

type account struct {
	owner  string
	used   int
	shares list.List // of *Share, the least recently used first
}

// Share is the part of a Budget that one connection or request uses.
type Share struct {
	budget  *Budget
	account *account
	element *list.Element // nil once the share is released or evicted
	size    int
	evict   func()
}

// Take returns a new Share. If the Budget evicts it, it calls evict once, in the goroutine that exceeded the
// capacity. evict must free the resource without blocking.
func (b *Budget) Take(owner string, size int, evict func()) *Share {
	b.mu.Lock()
	if b.accounts == nil {
		b.accounts = map[string]*account{}
	}
	if b.accounts[owner] == nil {
		b.accounts[owner] = &account{owner: owner}
	}
	s := &Share{budget: b, account: b.accounts[owner], evict: evict}
	s.element = s.account.shares.PushBack(s)
	b.mu.Unlock()
	s.Add(size)
	return s
}

// Add changes the size of s by n and marks s as used. It has no effect after a release or an eviction.
func (s *Share) Add(n int) {
	b := s.budget
	b.mu.Lock()
	if s.element != nil {
		s.resize(n)
		s.account.shares.MoveToBack(s.element)
	}
	var evicted []*Share
	for b.used > b.Capacity {
		victim := b.victim()
		victim.remove()
		evicted = append(evicted, victim)
	}
	b.mu.Unlock()
	for _, victim := range evicted {
		Evictions.Add(1)
		victim.evict()
	}
}

// Touch marks s as used, so that its owner's other shares are evicted first.
func (s *Share) Touch() { s.Add(0) }

// Release returns s to its Budget. It reports false if s was already released or evicted.
func (s *Share) Release() bool {
	s.budget.mu.Lock()
	defer s.budget.mu.Unlock()
	held := s.element != nil
	if held {
		s.remove()
	}
	return held
}

func (s *Share) resize(n int) {
	s.size += n
	s.account.used += n
	s.budget.used += n
}

func (s *Share) remove() {
	s.resize(-s.size)
	s.account.shares.Remove(s.element)
	s.element = nil
	if s.account.shares.Len() == 0 {
		delete(s.budget.accounts, s.account.owner)
	}
}

// victim returns the largest owner's least recently used share that is not empty. b must be in use.
func (b *Budget) victim() *Share {
	largest := &account{}
	for _, a := range b.accounts {
		if a.used > largest.used {
			largest = a
		}
	}
	e := largest.shares.Front()
	for e.Value.(*Share).size <= 0 {
		e = e.Next()
	}
	return e.Value.(*Share)
}

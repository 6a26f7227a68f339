package fsm

import "slices"

// blockLen is the number of elements per block.
const blockLen = 4096

// queue is a FIFO queue of consecutively numbered elements. Elements are immutable, so clones share blocks.
type queue[T any] struct {
	blocks     [][]T  // all but the last have blockLen elements
	first, end uint64 // the elements have the numbers [first, end)
}

func (q *queue[T]) len() int { return int(q.end - q.first) }

// at returns the element with the given number. It must not be modified once the queue has been cloned.
func (q *queue[T]) at(number uint64) *T {
	return &q.blocks[number/blockLen-q.first/blockLen][number%blockLen]
}

// find returns the element with the given number modulo 2^32, or nil.
func (q *queue[T]) find(number uint32) *T {
	if n := q.first + uint64(number-uint32(q.first)); n < q.end {
		return q.at(n)
	}
	return nil
}

func (q *queue[T]) add(v T) {
	if len(q.blocks) == 0 || q.end%blockLen == 0 {
		q.blocks = append(q.blocks, make([]T, q.end%blockLen))
	}
	last := &q.blocks[len(q.blocks)-1]
	*last = append(*last, v)
	q.end++
}

// drop removes the oldest element. The queue must not be empty.
func (q *queue[T]) drop() {
	q.first++
	if q.first%blockLen == 0 {
		q.blocks = slices.Delete(q.blocks, 0, 1)
	}
}

func (q *queue[T]) clone() queue[T] {
	c := *q
	c.blocks = slices.Clone(q.blocks)
	return c
}

package main

// This file has the steps that only the benchmark of request shapes uses.

import (
	"context"
	"strconv"
	"sync/atomic"
)

var stored atomic.Pointer[[]lazyStep]

// store parses steps, and keeps them for the step recall.
func store(steps []lazyStep) error {
	stored.Store(&steps)
	return parseAll(steps)
}

func parseAll(steps []lazyStep) error {
	for _, lazy := range steps {
		s, err := lazy.parse()
		if err == nil {
			err = parseAll(s.Steps)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (s sqlSession) insertMany(ctx context.Context, first, count int64) error {
	text := []byte("INSERT INTO accounts VALUES ")
	var args []any
	for i := range count {
		if s.mySQL {
			text = append(text, "(?, ?),"...)
		} else {
			text = strconv.AppendInt(append(text, "($"...), 2*i+1, 10)
			text = strconv.AppendInt(append(text, ", $"...), 2*i+2, 10)
			text = append(text, "),"...)
		}
		args = append(args, first+i, 1)
	}
	_, err := s.db.ExecContext(ctx, string(text[:len(text)-1]), args...)
	return err
}

// scan returns the total length of a query's values. The drivers always stream.
func scan(ctx context.Context, db session, query string) (size int, _ error) {
	rows, closeRows, err := db.query(ctx, query)
	if err != nil {
		return 0, err
	}
	defer closeRows()

	var value string
	for rows.Next() {
		if err := rows.Scan(&value); err != nil {
			return 0, err
		}
		size += len(value)
	}
	return size, rows.Err()
}

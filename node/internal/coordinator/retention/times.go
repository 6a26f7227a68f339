package retention

import (
	"math"
	"time"
)

// finishTimes maps ages to log indexes by sampling the index of the newest Finish over time.
type finishTimes struct {
	samples []finishSample // ascending
}

type finishSample struct {
	at    time.Duration
	index uint64
}

// upTo adds a sample and returns the highest Finish index that is at least age old. It drops the samples before that.
func (r *finishTimes) upTo(now time.Duration, newest uint64, age time.Duration) (index uint64) {
	if n := len(r.samples); n == 0 || r.samples[n-1].index < newest {
		r.samples = append(r.samples, finishSample{now, newest})
	}
	for rest := r.samples; len(rest) > 0 && now-rest[0].at >= age; rest = rest[1:] {
		r.samples = rest
		index = rest[0].index
	}
	return index
}

// age returns the age of the Finish at index, or the maximum duration if it is no newer than the first sample.
func (r *finishTimes) age(now time.Duration, index uint64) time.Duration {
	for i := len(r.samples) - 1; i > 0; i-- {
		if r.samples[i-1].index < index {
			return now - r.samples[i].at
		}
	}
	return math.MaxInt64
}

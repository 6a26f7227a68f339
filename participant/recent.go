package participant

const recentEntries = 8192

// recent is a map that keeps the last recentEntries entries, and at most twice as many. The zero value is empty.
type recent[K comparable, V any] struct{ newer, older map[K]V }

func (r *recent[K, V]) put(key K, value V) {
	if r.newer == nil || len(r.newer) == recentEntries {
		r.older, r.newer = r.newer, map[K]V{}
	}
	r.newer[key] = value
}

// get returns the zero value for a missing key.
func (r *recent[K, V]) get(key K) V {
	if value, ok := r.newer[key]; ok {
		return value
	}
	return r.older[key]
}

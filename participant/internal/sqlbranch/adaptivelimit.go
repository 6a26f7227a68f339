package sqlbranch

// The limit grows by one after growAfter*limit consecutive branches without a conflict.
const growAfter = 8

// adaptiveLimit is a concurrency limit with additive increase and multiplicative decrease. Branches can deadlock across
// databases, and only the lock timeout resolves that (P12), so high concurrency lowers throughput on hot rows.
type adaptiveLimit struct {
	current, ceiling int
	streak           int // consecutive branches without a conflict at the current limit
}

// observe adapts the limit to the result of one branch.
func (l *adaptiveLimit) observe(conflict bool) {
	if conflict {
		l.current = max(1, l.current/2)
		l.streak = 0
		return
	}

	l.streak++
	if l.current < l.ceiling && l.streak >= growAfter*l.current {
		l.current++
		l.streak = 0
	}
}

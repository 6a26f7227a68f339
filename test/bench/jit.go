package main

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/procfs"
)

// compilerOptions are for every JVM. It compiles early, so that a short warm-up is enough, and keeps its compilers'
// threads, so that compileTime never falls.
var compilerOptions = []string{"-XX:CompileThresholdScaling=0.2", "-XX:-UseDynamicNumberOfCompilerThreads"}

// warmUpCompilers runs a mix of transactions in each application, until its JIT compilers have settled or the limit has
// passed. It returns a function that logs how much they have worked since.
func (b *bench) warmUpCompilers(ctx context.Context, apps []*application, limit time.Duration, mix ...transaction) (logWork func()) {
	for _, a := range apps {
		b.warmUpCompiler(ctx, a, time.Now().Add(limit), mix)
	}

	compiled := map[*application]time.Duration{}
	for _, a := range apps {
		compiled[a] = a.compileTime()
	}
	return func() {
		for _, a := range apps {
			logf("%s: %s: the JIT compilers took %s before the rounds, and %s in them", b.Tree, a.name, compiled[a], a.compileTime()-compiled[a])
		}
	}
}

func (b *bench) warmUpCompiler(ctx context.Context, a *application, deadline time.Time, mix []transaction) {
	const settled = 0.05 // of one processor

	run := func(callers int, d time.Duration) {
		for _, kind := range mix {
			b.warmUp(ctx, a.running(kind, accounts), callers, d/time.Duration(len(mix)))
		}
	}

	run(2, 2*b.Duration) // classes load
	for {
		run(usualCallers, 2*b.Duration) // the compiler sees the code that only contention reaches
		before, began := a.compileTime(), time.Now()
		run(4, 8*b.Duration) // more clients would starve the compiler
		busy := float64(a.compileTime()-before) / float64(time.Since(began))
		if logf("%s: %s: the JIT compilers use %.0f %% of a processor", b.Tree, a.name, 100*busy); busy < settled || time.Now().After(deadline) {
			return
		}
	}
}

// compileTime returns the processor time of the JIT compilers in a system's applications and nodes.
func (s *system) compileTime() (sum time.Duration) {
	for _, pid := range slices.Concat(s.applications, s.nodes()) {
		for _, thread := range must(procfs.AllThreads(pid)) {
			// A thread may have ended. Linux shortens names such as "C2 CompilerThread0".
			if stat, err := thread.Stat(); err == nil && strings.Contains(stat.Comm, " Compiler") {
				sum += time.Duration(stat.UTime+stat.STime) * tick
			}
		}
	}
	return sum
}

package sdk

import (
	"slices"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// essential marks a step without which the steps beside it have no defined result, such as the reset of a setting.
// It is removed only together with them. The applications ignore the field.
func essential(s Step) Step { return s.With("essential", true) }

// shrink removes parts from a handler, and then steps at any depth, as long as it still differs.
func shrink(handler []part, differs func([]part) bool) []part {
	for i := len(handler) - 1; i >= 0; i-- {
		if smaller := slices.Delete(slices.Clone(handler), i, i+1); differs(smaller) {
			handler = smaller
		}
	}

	for i, p := range handler {
		if p.references != nil { // they would have to shrink in the same way
			continue
		}
		handler[i].steps = shrinkSteps(p.steps, func(steps []Step) bool {
			smaller := slices.Clone(handler)
			smaller[i].steps = steps
			return differs(smaller)
		})
	}
	return handler
}

func shrinkSteps(steps []Step, differs func([]Step) bool) []Step {
	for i, step := range slices.Backward(steps) {
		if step["essential"] == true {
			continue
		}

		replacedBy := func(other ...Step) []Step { return slices.Concat(steps[:i], other, steps[i+1:]) }
		if differs(replacedBy()) {
			steps = replacedBy()
		} else if inner, ok := step["steps"].([]Step); ok {
			inner = shrinkSteps(inner, func(inner []Step) bool { return differs(replacedBy(step.With("steps", inner))) })
			steps = replacedBy(step.With("steps", inner))
		}
	}
	return steps
}

func TestShrink(t *testing.T) {
	noise, bug, reset := Exec("a", "noise"), Exec("a", "bug"), essential(Exec("a", "reset"))
	handler := []part{{steps: []Step{noise, reset}}, {steps: []Step{noise, Try(Begin("a", noise, bug, Try(noise)), reset), noise}}}
	text := func(handler []part) string { return outline(stepsOf(handler), "") }

	got := text(shrink(handler, func(smaller []part) bool { return strings.Contains(text(smaller), "bug") }))
	if want := outline([]Step{Try(Begin("a", bug), reset)}, ""); got != want {
		t.Errorf("got\n%swant\n%s", got, want)
	}
}

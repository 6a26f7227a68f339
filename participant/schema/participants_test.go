package schema_test

import (
	"fmt"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

const selectParticipants = "SELECT name FROM $.participant ORDER BY name"

func TestWrongNameIsRefused(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()

		_, err := d.openAs("typo")
		d.mentions(err, "no participant typo, only p", "Nothing was changed", "setup --participant typo")
		if participant.IsTransient(err) {
			d.Errorf("a separate agent would wait instead of exiting: %v", err)
		}

		d.want(d.root, selectParticipants, "p")
		d.commit(a, d.prepare())
	})
}

func TestOnlyOneNameBecomesTheFirst(t *testing.T) {
	onBoth(t, func(d *database) {
		must(d, d.setup())

		var agents sync.WaitGroup
		for i := range 8 {
			agents.Go(func() { _, _ = d.openAs(fmt.Sprint("p", i)) })
		}
		agents.Wait()
		d.want(d.root, "SELECT count(*) FROM $.participant", "1")
	})
}

func TestSetupAddsParticipants(t *testing.T) {
	onBoth(t, func(d *database) {
		d.options.Participants = []string{"o'brien"}
		d.mentions(d.setup(), "--participant", "nothing was changed")

		// A name in the first setup protects against a mistake of the first agent too.
		d.options.Participants = []string{"p"}
		must(d, d.setup())
		_, err := d.openAs("second")
		d.mentions(err, "only p")
		a := d.serve()
		d.commit(a, d.prepare())
		before, err := a.Identity(d.Context())
		must(d, err)

		d.options.Participants = []string{"p", "second"}
		d.mentions(d.plan().Warnings, "several participants: p, second")
		must(d, d.setup())
		second, err := d.openAs("second")
		must(d, err)
		branchtest.Bind(d, second)

		d.want(d.root, selectParticipants, "p\nsecond")
		if after, err := a.Identity(d.Context()); err != nil || after != before {
			d.Errorf("the first participant was %+v, and is %+v, %v", before, after, err)
		}
	})
}

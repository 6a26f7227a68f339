package dev

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/agentspec"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dbadmin"
	"github.com/concordat-tx/concordat/internal/dsn"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/schema"
)

// withDefaultPassword adds a password to a DSN of MariaDB or MySQL that has a user, but no password.
func withDefaultPassword(text, password string) string {
	native, err := dsn.Normalize(text)
	at := strings.LastIndex(native, "@")
	if err != nil || password == "" || at < 0 || strings.Contains(native[:at], ":") {
		return text // its parser reports a mistake
	}
	return native[:at] + ":" + password + native[at:]
}

// devAgent is an agent whose database was set up when dev started.
type devAgent struct{ agentspec.Spec }

// Open replaces the usual advice for a missing schema. A setup alone would not make the node accept the new database.
func (a devAgent) Open(ctx context.Context, clusterID string) (agent.Store, error) {
	store, err := a.Spec.Open(ctx, clusterID)
	if errors.Is(err, schema.ErrNotSetUp) {
		err = errors.New("the database is no longer set up, probably because it was recreated: restart 'concordat dev'")
	}
	return store, err
}

// openResource opens the data of a participant, which must not belong to another cluster.
func (d *dev) openResource(ctx context.Context, spec agentspec.Spec) (agent.Store, error) {
	open := func(ctx context.Context) (agent.Store, error) { return spec.Open(ctx, "") }
	if spec.DSN() != "" {
		if err := d.prepareDatabase(ctx, spec); err != nil {
			return nil, err
		}
		return agentspec.OpenWithRetry(ctx, spec.Log, open)
	}

	if err := os.MkdirAll(spec.KVDir, 0o700); err != nil {
		return nil, fmt.Errorf("--data-dir: %w", err)
	}
	store, err := agentspec.OpenWithRetry(ctx, spec.Log, open)
	if err != nil {
		return nil, err
	}
	id, err := store.Identity(ctx)
	if other := id.Binding.ClusterID; other != "" && other != d.clusterID {
		err = fmt.Errorf("its data belongs to another cluster, %s: delete %s", other, spec.KVDir)
	}
	if err != nil {
		return nil, errors.Join(err, store.Close())
	}
	return store, nil
}

// setupOptions replaces each consent by a warning, because a developer risks no production data. No user has to be named.
func setupOptions(spec agentspec.Spec) schema.Options {
	return schema.Options{Participants: []string{spec.Name}, AllowExperimentalMariaDB: true, AdmitsAnyUser: true, WarnsOfUnaccepted: true}
}

// prepareDatabase sets a database up, and deletes the participants that it had in earlier starts: with several, an
// application would have to name its own. It writes nothing to a database that it refuses.
func (d *dev) prepareDatabase(ctx context.Context, spec agentspec.Spec) error {
	admin, err := awaitDatabase(ctx, spec)
	if err != nil {
		return err
	}
	defer admin.Close()

	options := setupOptions(spec)
	options.AllowsDebugTimeouts = d.Debug
	plan, err := admin.Plan(ctx, options)
	if err != nil {
		return err
	}

	state, err := admin.Inspect(ctx)
	if err != nil {
		return err
	}

	for _, finding := range plan.Findings.In(schema.Blocker, schema.WrongData, schema.Refused, schema.Other, schema.NotRun) {
		if isFirstSetup := state.Version == 0; isFirstSetup || !finding.IsInherent {
			spec.Log.Warn(finding.String())
		}
	}

	former, err := d.formerParticipants(ctx, admin, state)
	if err != nil {
		return err
	}

	// A user without an administrator's rights can still use a database that is set up.
	switch problems := plan.Err(); {
	case problems == nil:
		if err := admin.Apply(ctx, plan); err != nil {
			return err
		}
	case d.Debug:
		return fmt.Errorf("--debug must set the database up, and cannot: %w", problems)
	case !state.UpToDate:
		return fmt.Errorf("%w\nAn administrator can also set it up for your user: concordat database setup --agent-user USER --app-user USER", problems)
	}

	for _, name := range former {
		if cluster := state.Clusters[name]; cluster != d.clusterID && cluster != "" {
			spec.Log.Warn("taking over the database; rolling back the prepared branches of its former cluster", "cluster", cluster)
		}
		if err := deleteParticipant(ctx, spec, name); err != nil {
			return err
		}
	}

	// A take-over has deleted this participant too. Its agent could not add it again beside a second one.
	if plan.Err() == nil && slices.Contains(former, spec.Name) {
		return schema.Setup(ctx, admin, options)
	}
	return nil
}

// awaitDatabase connects, and waits for a server that has not started yet.
func awaitDatabase(ctx context.Context, spec agentspec.Spec) (schema.Admin, error) {
	for first := true; ; first = false {
		admin, err := dbadmin.Connect(ctx, spec.DSN())
		if !participant.IsTransient(err) {
			return admin, err
		}
		if first {
			spec.Log.Warn("the database is not available yet; retrying", "error", err)
		}
		if retry.Sleep(ctx, time.Second) != nil {
			return nil, err
		}
	}
}

// formerParticipants returns the participants to delete from a database. It fails if another cluster may still need one.
func (d *dev) formerParticipants(ctx context.Context, admin schema.Admin, state schema.State) (names []string, err error) {
	for _, name := range slices.Sorted(maps.Keys(state.Clusters)) {
		cluster := state.Clusters[name]
		if isOurs := cluster == d.clusterID || cluster == "" && d.runs(name); isOurs {
			if !d.runs(name) && !slices.Contains(d.awaited, name) {
				names = append(names, name)
			}
			continue
		}

		// That cluster may have committed the other branches of what a take-over would roll back.
		switch live, err := schema.HasLiveAgent(ctx, admin); {
		case err != nil:
			return nil, err
		case live:
			return nil, fmt.Errorf("another cluster is using this database as its participant %s, and its agent is connected. Nothing was changed: check the DSN", name)
		case cluster != "" && !d.TakeOver:
			if owner := findDirectory(cluster); owner != "" {
				return nil, fmt.Errorf("the database belongs to the cluster in another data directory. Nothing was changed: check the DSN, or repeat this command with --data-dir %s", shell.Quote(owner))
			}
			return nil, fmt.Errorf("the database belongs to cluster %s, which is not the one in %s. Nothing was changed: check the DSN. "+
				"If that cluster's data directory exists, name it with --data-dir. "+
				"If it was deleted, or the database is a copy, repeat this command with --take-over, which rolls back the branches that it left prepared and keeps your tables", cluster, d.Dir)
		}
		names = append(names, name)
	}
	return names, nil
}

// deleteParticipant rolls back the prepared branches of a participant in spec's database, and deletes its rows.
func deleteParticipant(ctx context.Context, spec agentspec.Spec, name string) error {
	spec.Name = name
	store, err := spec.Open(ctx, "")
	if err != nil {
		return err
	}
	return errors.Join(store.(interface{ Reset(context.Context) error }).Reset(ctx), store.Close())
}

// Package dump dumps several databases as of one moment, with their own dump programs (docs/operate/consistent-backups.md).
package dump

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/internal/owner"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// ManifestFile is the last file that a dump writes.
	ManifestFile = "manifest.json"

	// tries is the maximum number of pauses to try. A pause can fail because of an election or a brief slowdown.
	tries = 3
	// cooldownFactor is the leader's cooldown after a pause, as a multiple of the pause's duration (S5 of docs/design/pause.md).
	cooldownFactor = 9
	// progressEvery is the interval between two reports of the progress.
	progressEvery = 5 * time.Second
)

// Database is a database to dump.
type Database struct {
	Participant string
	// One of the DSNs is set. Its user must be able to read all of the database.
	Postgres, MySQL string
	// Password replaces that of the DSN, unless it is empty.
	Password string
}

// Options configure a dump.
type Options struct {
	Cluster   pb.ClusterClient
	Databases []Database
	// Limit is the longest pause, and Deadline the longest wait for a response of the cluster. After a failed pause,
	// the leader's cooldown is added to Deadline.
	Limit, Deadline time.Duration
	// Progress gets a human-readable line after each step, and every few seconds. It is not called concurrently.
	Progress func(format string, args ...any)
}

// Manifest describes a complete dump. The field comments appear in docs/reference/cli.md.
type Manifest struct {
	CreatedAt   time.Time `json:"created_at"`   // The moment that all files show.
	HeldSeconds float64   `json:"held_seconds"` // For how long commits were held back.
	Files       []File    `json:"files"`
}

// File is the dump of one database.
type File struct {
	Participant string `json:"participant"`
	Name        string `json:"name"`    // In the dump's directory: PARTICIPANT.dump for pg_restore, or PARTICIPANT.sql for mariadb or mysql.
	Program     string `json:"program"` // The version of the program that has written it.
	Bytes       int64  `json:"bytes,string"`
	SHA256      string `json:"sha256"` // In hexadecimal.
}

// source is the dump of one database, from its preparation to its end.
type source interface {
	// openSnapshot fixes what the dump will show. It runs during the pause. wait limits only this call.
	openSnapshot(wait context.Context) error
	// finish returns when the dump is written.
	finish() error
	// close ends the session and the program, if those still exist.
	close()
}

// job is a source with what is known about it before the pause.
type job struct {
	source
	File
	instance string // the one that the DSN leads to
	output   *os.File
}

// Write creates the directory dir with a dump of each database, and a manifest. After an error, dir does not exist.
func Write(ctx context.Context, dir string, o Options) (*Manifest, error) {
	dir = filepath.Clean(dir)
	if _, err := os.Lstat(dir); err == nil {
		return nil, fmt.Errorf("%s already exists; specify a new directory", dir)
	}
	if err := owner.CheckLinks(dir); err != nil {
		return nil, err
	}
	partial, err := os.MkdirTemp(filepath.Dir(dir), filepath.Base(dir)+".partial-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(partial) // it finds nothing after the rename

	manifest, err := o.try(ctx, partial)
	o.Deadline += cooldownFactor * o.Limit // the next pause must wait for the failed one's cooldown
	for try := 1; try < tries && errors.As(err, new(pauseError)) && ctx.Err() == nil; try++ {
		o.Progress("Trying again after this error: %v", err)
		manifest, err = o.try(ctx, partial)
	}
	if err != nil {
		return nil, err
	}

	text, err := json.MarshalIndent(manifest, "", "  ")
	if err == nil {
		err = datadir.ReplaceFile(filepath.Join(partial, ManifestFile), append(text, '\n'))
	}
	if err == nil {
		err = os.Rename(partial, dir)
	}
	if err != nil {
		return nil, err
	}
	return manifest, datadir.Sync(filepath.Dir(dir))
}

// pauseError is an error after which another pause may succeed.
type pauseError struct{ error }

func (e pauseError) Unwrap() error { return e.error }

// try writes the files of all databases into dir.
func (o Options) try(ctx context.Context, dir string) (*Manifest, error) {
	ctx, cancel := context.WithCancel(ctx) // it ends the programs
	var jobs []*job
	defer func() {
		cancel()
		for _, j := range jobs {
			j.close()
			_ = j.output.Close() // describe has synced a complete file
		}
	}()

	for _, db := range o.Databases {
		j, err := prepare(ctx, db, dir)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", db.Participant, err)
		}
		jobs = append(jobs, j)
	}

	manifest, err := o.openSnapshots(ctx, jobs)
	if err != nil {
		return nil, err
	}
	o.Progress("The snapshots are open. Commits were paused for %.0f ms.", manifest.HeldSeconds*1000)

	if err := o.finish(jobs, cancel); err != nil {
		return nil, err
	}
	for _, j := range jobs {
		manifest.Files = append(manifest.Files, j.File)
	}
	return manifest, nil
}

// prepare does everything for one database that need not happen during the pause.
func prepare(ctx context.Context, db Database, dir string) (j *job, err error) {
	extension := ".sql"
	connect := connectMySQL
	if db.Postgres != "" {
		extension = ".dump"
		connect = connectPostgres
	}

	j = &job{File: File{Participant: db.Participant, Name: db.Participant + extension}}
	if j.output, err = datadir.CreateFile(filepath.Join(dir, j.Name)); err != nil {
		return nil, err
	}
	if err := connect(ctx, db, j); err != nil {
		return nil, errors.Join(err, j.output.Close())
	}
	return j, nil
}

// openSnapshots opens all snapshots during one pause.
func (o Options) openSnapshots(ctx context.Context, jobs []*job) (*Manifest, error) {
	req := &pb.PauseRequest{LimitMs: uint32(o.Limit.Milliseconds())}
	for _, j := range jobs {
		req.Participants = append(req.Participants, j.Participant)
	}
	call, cancel := context.WithTimeout(ctx, o.Deadline)
	defer cancel()
	pause, err := o.Cluster.Pause(call, req)
	if rpc.ReasonOf(err) == rpc.ReasonParticipantUnavailable {
		return nil, pauseError{err}
	} else if err != nil {
		return nil, err
	}

	manifest := &Manifest{CreatedAt: time.Now().UTC()}
	wait, cancel := context.WithTimeout(ctx, o.Limit)
	defer cancel()
	var opening errgroup.Group
	for _, j := range jobs {
		opening.Go(func() error { return j.open(wait, pause) })
	}
	failed := opening.Wait()

	// End the pause immediately, even after a failure or an interrupt.
	call, cancel = context.WithTimeout(context.WithoutCancel(ctx), o.Deadline)
	defer cancel()
	resumed, err := o.Cluster.Resume(call, &pb.ResumeRequest{Token: pause.GetToken()})
	switch {
	case errors.Is(failed, context.DeadlineExceeded):
		return nil, pauseError{fmt.Errorf("the snapshots were not open within --limit of %s: %w", o.Limit, failed)}
	case failed != nil:
		return nil, failed
	case err != nil:
		return nil, pauseError{err}
	}
	manifest.HeldSeconds = resumed.GetHeldSeconds()
	return manifest, nil
}

// open opens the snapshot, provided that the pause holds for the job's server.
func (j *job) open(wait context.Context, pause *pb.PauseResponse) error {
	paused := func(d *pb.PausedDatabase) bool {
		return d.GetParticipant() == j.Participant && d.GetInstance() == j.instance
	}
	if !slices.ContainsFunc(pause.GetDatabases(), paused) {
		return pauseError{fmt.Errorf("%s: the DSN leads to instance %s, which the cluster does not use for this participant: "+
			"use the primary, and the database that its agents use", j.Participant, j.instance)}
	}
	if err := j.openSnapshot(wait); err != nil {
		return fmt.Errorf("%s: %w", j.Participant, err)
	}
	return nil
}

// finish waits for all dumps, and reports their progress. The first error calls cancel.
func (o Options) finish(jobs []*job, cancel func()) (first error) {
	type result struct {
		*job
		err error
	}
	results := make(chan result)
	for _, j := range jobs {
		go func() {
			err := j.finish()
			if err == nil {
				err = j.describe()
			}
			results <- result{j, err}
		}()
	}

	ticker := time.NewTicker(progressEvery)
	defer ticker.Stop()
	for running := slices.Clone(jobs); len(running) > 0; {
		select {
		case r := <-results:
			running = slices.DeleteFunc(running, func(j *job) bool { return j == r.job })
			if r.err == nil {
				o.Progress("%s: done, %.1f MB", r.Participant, float64(r.Bytes)/1e6)
			} else if first == nil {
				first = fmt.Errorf("%s: %w", r.Participant, r.err)
				cancel()
			}
		case <-ticker.C:
			for _, j := range running {
				if info, err := j.output.Stat(); err == nil {
					o.Progress("%s: %.1f MB so far", j.Participant, float64(info.Size())/1e6)
				}
			}
		}
	}
	return first
}

// describe makes a complete file durable, and sets its size and checksum.
func (j *job) describe() (err error) {
	if _, err := j.output.Seek(0, io.SeekStart); err != nil {
		return err
	}
	hash := sha256.New()
	if j.Bytes, err = io.Copy(hash, j.output); err != nil {
		return err
	}
	j.SHA256 = hex.EncodeToString(hash.Sum(nil))
	return j.output.Sync()
}

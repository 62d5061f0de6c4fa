package keycmd

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/keybackup"
)

func keyImportBackup(a *cli.App) *cobra.Command {
	var options keybackup.Options
	c := &cobra.Command{
		Use:   "import-backup BACKUP [NAME...]",
		Short: "import the keys from a backup of a cluster that had the same DKEK",
		Long: `If every machine is lost, use nodectl cluster setup --from, which also restores rules and
clients. This command imports only keys. If BACKUP is a directory, it uses the newest
backup there, and prefers those of another cluster to this cluster's own.

In a new cluster that has imported the DKEK (nodectl dkek import), this imports
every key of the backup, or those that are named. Like key import, it unwraps and
verifies each key, and commits it like a new one. Keys keep their name, type, usage,
labels, clients and number of copies, and the numbers of their versions. Disabled
versions stay disabled, and those that were pending deletion become disabled. The
command lists everything that it leaves out, such as destroyed versions. After an
interruption, run it again: it imports the rest. A key that is refused does not stop
the others, and the command fails at the end. A key that requires more copies than
there are devices gets fewer.

Versions that were weak or older than the DKEK stay so, and devices that were lost
stay in cluster status.

A key that had a rule is refused until it has one here: nodectl key rule
set works before the key exists.

Members, operators, clients and policy are those of the new cluster: add the
clients again that keys name. The backup itself proves only that it is complete:
nodectl cluster backup inspect compares it with the cluster file of the former
cluster. This command needs an operator's key.`,
		Example: `  nodectl key import-backup custodians.backup
  nodectl key import-backup custodians.backup signing/2019
  nodectl key import-backup diverged.backup tables --as tables-diverged`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if options.As != "" && len(args) != 2 {
				return cli.UsageErrorf("--as requires the name of exactly one key of the backup")
			}
			ctx, cancel := a.Context(c)
			defer cancel()

			progress := &importProgress{line: a.ProgressLine(), lastShown: time.Now(),
				interval: cmp.Or(a.ProgressDelay, time.Second)}
			if !a.ProgressLine().Terminal {
				progress.interval *= 10 // each update adds a line to a log, so print fewer
			}
			options.Names, options.Parallel, options.Progress = args[1:], 32, progress.show

			open := func(file io.ReaderAt) (*keybackup.File, error) { return keybackup.Open(file, options) }
			clusterID := sync.OnceValue(func() string { return a.ClusterID(ctx) })
			// In a directory, prefer another cluster's backups: the keys to import come from the cluster that was
			// lost.
			isForeign := func(f backupfile.File) bool { return f.Cluster.String() != clusterID() }
			path, err := backupfile.SelectNewest(ctx, a, args[0],
				backupfile.Query{Match: isForeign, SkipUnfinished: true})
			if err != nil {
				return err
			}
			backup, closeFile, err := backupfile.Open(ctx, a.StartProgress, path, open)
			if errors.Is(err, keybackup.ErrNoKey) {
				return cli.WithHint("see what is in it with nodectl cluster backup inspect", err)
			} else if err != nil {
				return err
			}
			defer closeFile()

			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				return importBackup(ctx, s, backup, progress)
			})
		},
	}
	c.Flags().BoolVar(&options.WithoutRules, "without-rules", false,
		"also import keys that had a rule and have none here: they then need no approvals")
	c.Flags().StringVar(&options.As, "as", "",
		"import the one named key under this `NAME`, without the versions that the cluster has under its original name")
	return c
}

// importProgress prints the progress of an import, and the warnings about the responses to its concurrent
// requests.
type importProgress struct {
	mu   sync.Mutex // guards lastShown and serialises writes to stderr
	line interface {
		Show(text string)
		End()
	}
	lastShown time.Time
	interval  time.Duration // minimum time between updates of line
}

func (p *importProgress) show(versions int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.lastShown) >= p.interval {
		p.lastShown = time.Now()
		p.line.Show("importing the keys: " + words.Count(versions, "version") + " done")
	}
}

// call sends one request of the import, and prints any warnings about the response.
func (p *importProgress) call(ctx context.Context, s *cli.Session, route string, request, response any) error {
	// An import begins with a DKEKStatus request, which may have to wait for a node. Nothing else is printing yet,
	// so it can use s.Call, which prints its own progress and warnings. The later requests use the silent s.Do.
	if route == api.DKEKStatus {
		return s.Call(ctx, route, request, response)
	}
	meta, err := s.Do(ctx, route, request, response)
	p.mu.Lock()
	defer p.mu.Unlock()
	s.LogResponseWarnings(meta, err)
	return err
}

// importBackup imports the keys of backup. It reports what was imported and skipped even if the import fails.
func importBackup(ctx context.Context, s *cli.Session, backup *keybackup.File, progress *importProgress) error {
	call := func(ctx context.Context, route string, request, response any) error {
		ctx, checkStale := retry.TrackStaleReads(ctx)
		err := progress.call(ctx, s, route, request, response)
		// This response determines which versions are skipped as already imported, so it must not be stale.
		if err == nil && route == api.KeyShow {
			return checkStale()
		}
		if q, ok := request.(api.KeyImportRequest); ok && err != nil {
			return withImportHint(q, err)
		}
		return err
	}
	report, err := backup.Import(ctx, call)
	progress.line.End()

	for _, item := range report.Notes {
		s.App.Infof("note: %s", item)
	}
	for _, item := range report.LeftOut {
		s.App.Infof("left out: %s", item)
	}
	if report.Imported > 0 {
		s.App.Infof("note: the versions count as imported now: only the backup says when and where they were made")
	}
	for _, warning := range report.Warnings {
		s.App.Infof("warning: %s", warning)
	}
	s.App.Infof("imported %s; %s here already",
		words.Count(report.Imported, "version"), words.Count(report.Here, "was", "were"))

	switch {
	case errors.Is(err, keybackup.ErrNeedsRule):
		return cli.WithHint("give each a rule with nodectl key rule set, and run the same command again; --without-rules imports them with none", err)
	case errors.Is(err, keybackup.ErrForged):
		return cli.WithHint("do not use it, and delete it: the backup is forged, see nodectl cluster backup inspect", err)
	case errors.Is(err, &api.Error{Code: api.CodeNoDKEK}): // this error already has a hint
		return err
	case err != nil:
		return cli.WithHint("what was imported stays: fix this and run the same command again", err)
	}
	return s.App.PrintResult(report, func(w io.Writer) { cli.Row(w, "imported", report.Imported) })
}

package keycmd

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
)

func keyImportBackup(a *cli.App) *cobra.Command {
	var options keybackup.Options
	c := &cobra.Command{
		Use:   "import-backup BACKUP [NAME...]",
		Short: "import the keys from a backup of a cluster that had the same DKEK",
		Long: `Imports all keys in a backup, or only the named ones, into a new cluster that has
imported the same DKEK (nodectl cluster setup). It requires an operator's key. If BACKUP
is a directory, the newest backup in it is used, and backups of another cluster are
preferred to this cluster's own. After a restore, the cluster's own
backups are preferred, unless you name the keys. The backup of a cluster that was made
from this one, as in a rehearsal, is used only if you name the file.

This command imports only keys. If every machine is lost, use nodectl cluster restore
instead, which also restores approval rules and clients.

Each key is unwrapped, verified and committed, as with nodectl key import. It retains
its name, type, usage, labels, clients, number of copies and version numbers. If it
requires more copies than there are devices, that number is reduced. Versions that were
disabled or pending deletion are imported as disabled, as are those of a key that has
since been disabled. Versions remain marked as weak or older than the DKEK, and lost
devices remain listed in nodectl cluster status.

The command lists everything that it skips, such as destroyed versions. If a key is
rejected, the others are still imported, and the command fails at the end. If the
command is interrupted, run it again to import the rest.

A key that had an approval rule is rejected until it requires as many approvals in this
cluster. You can run nodectl key rule set before the key exists. Likewise, versions are
not added to a key that admits more clients than it did in the backup. If a later backup
in the same directory has restricted, disabled or deleted a key, that applies too.

Under dual control, or if a key has an approval rule, each version that is added to an
existing key requires approvals. With --no-wait, it is left out until they are given.

Finally, the command compares the cluster with the backup and with the others in its
directory. It names the keys and revocations that the cluster is still missing.

Members, operators, clients and the policy are not imported, so add any clients to which
the keys are restricted. The backup itself proves only that it is complete. To check it
against the old cluster's cluster file, use nodectl cluster backup inspect.`,
		Example: `  nodectl key import-backup custodians.backup
  nodectl key import-backup custodians.backup signing/2019
  nodectl key import-backup diverged.backup tables --as tables-diverged`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if options.As != "" && len(args) != 2 {
				return usage.Errorf("--as requires the name of exactly one key of the backup")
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
			path, err := selectBackup(ctx, a, args[0], options.Names)
			if err != nil {
				return err
			}
			backup, closeFile, err := backupfile.Open(ctx, a.StartProgress, path, open)
			if errors.Is(err, keybackup.ErrNoKey) {
				noKeyErr := cli.WithHint("check the backup's contents with nodectl cluster backup inspect", err)
				if !userfile.IsDir(args[0]) {
					return noKeyErr
				}
				// A backup from before a recovery or restore may have the key.
				return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
					reportMissing(ctx, s, path, options.Names)
					return noKeyErr
				})
			} else if err != nil {
				return err
			}
			defer closeFile()
			if err := applyLaterRestrictions(ctx, a, backup, path); err != nil {
				return err
			}

			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				compare := func() { reportMissing(ctx, s, path, options.Names) }
				return importBackup(ctx, s, backup, progress, compare)
			})
		},
	}
	c.Flags().BoolVar(&options.WithoutRules, "without-rules", false,
		"also import keys whose approval rule is missing or weaker in this cluster, and so bypass that rule")
	c.Flags().StringVar(&options.As, "as", "",
		"import a single key under this new `NAME`, skipping versions that the cluster has under the original name")
	return c
}

// importProgress prints the progress of an import, and the warnings about the responses to its concurrent
// requests.
type importProgress struct {
	mu   sync.Mutex // guards lastShown and keys, and serialises writes to stderr
	line interface {
		Show(text string)
		End()
	}
	lastShown time.Time
	interval  time.Duration // minimum time between updates of line
	keys      []string      // the first keys that were imported, followed by "..." if there are more
}

func (p *importProgress) recordKey(name string) {
	const maxListed = 20
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case slices.Contains(p.keys, name):
	case len(p.keys) < maxListed:
		p.keys = append(p.keys, name)
	case len(p.keys) == maxListed:
		p.keys = append(p.keys, "...")
	}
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

// importBackup imports the keys of backup. It reports what was imported and skipped even if the import fails, and then
// calls compare.
func importBackup(
	ctx context.Context, s *cli.Session, backup *keybackup.File, progress *importProgress, compare func(),
) error {
	call := func(ctx context.Context, route string, request, response any) error {
		ctx, checkStale := retry.TrackStaleReads(ctx)
		err := progress.call(ctx, s, route, request, response)
		// This response determines which versions are skipped as already imported, so it must not be stale.
		if err == nil && route == api.KeyShow {
			return checkStale()
		}
		if q, ok := request.(api.KeyImportRequest); ok && err != nil {
			return withImportHint(q, err)
		} else if ok {
			progress.recordKey(q.Name)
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
		s.App.Infof("keys that received versions: %s", strings.Join(progress.keys, ", "))
		s.App.Infof("note: the versions are now marked as imported; " +
			"only the backup records when and where they were generated")
	}
	for _, warning := range report.Warnings {
		s.App.Infof("warning: %s", warning)
	}
	if err == nil || len(report.LeftOut) > 0 { // after another failure, the cluster is probably unreachable
		compare()
	}
	s.App.Infof("imported %s; %s already present",
		words.Count(report.Imported, "version"), words.Count(report.Here, "was", "were"))

	switch {
	case errors.Is(err, keybackup.ErrNeedsRule):
		return cli.WithHint("set a rule for each key with nodectl key rule set, then run this command again. "+
			"If the keys should be usable without approvals, pass --without-rules instead", err)
	case errors.Is(err, keybackup.ErrNeedsRestriction):
		return cli.WithHint("restrict each key with nodectl key set, then run this command again. "+
			"To leave the key as it is, import the versions with --as NEWNAME", err)
	case errors.Is(err, &api.Error{Code: api.CodeUnapproved}): // WithApprovalFlags reports the ceremony
		return err
	case errors.Is(err, keybackup.ErrForged):
		return cli.WithHint("the backup is forged: delete the imported key version without using it, "+
			"and check the backup with nodectl cluster backup inspect", err)
	case errors.Is(err, &api.Error{Code: api.CodeNoDKEK}): // this error already has a hint
		return err
	case err != nil:
		hint := "fix the error and run the same command again; keys already imported are kept"
		if refusal, ok := errors.AsType[*api.Error](err); ok && refusal.Hint != "" {
			hint += "; " + refusal.Hint
		}
		return cli.WithHint(hint, err)
	}
	return s.App.PrintResult(report, func(w io.Writer) { cli.Row(w, "imported", report.Imported) })
}

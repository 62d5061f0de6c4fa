package dkekcmd

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/backupcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/backupfile"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// retireFlags are the flags of the reshare that retires the former DKEK.
type retireFlags struct {
	wanted, noCompare bool
	before, after     string
}

func (f *retireFlags) add(a *cli.App, c *cobra.Command) {
	c.Flags().BoolVar(&f.wanted, "retire", false, "also erase the shares of the former DKEK, as the last step of a rekey")
	c.Flags().StringVar(&f.before, "before", "", "with --retire, the backup `FILE` from before the rekey")
	c.Flags().StringVar(&f.after, "backup", "", "with --retire, a backup `FILE` from after the rekey; it is written if it is not there")
	c.Flags().BoolVar(&f.noCompare, "no-compare", false, "with --retire, compare no backups: the one from before is lost, or an older one was restored")
	c.Flags().BoolVar(&a.Yes, "yes", false, "with --retire, do not ask")
}

func (f *retireFlags) validate(fromFiles bool) error {
	switch {
	case !f.wanted && *f != retireFlags{}:
		return cli.Usage("--before, --backup and --no-compare belong to --retire")
	case f.wanted && fromFiles:
		return cli.Usage("--retire takes no share files: reshare from them first")
	case f.wanted && (f.after == "" || (f.before == "") != f.noCompare):
		return cli.Usage("--retire wants --backup FILE for a new backup, and either --before FILE with the backup from before the rekey, or --no-compare")
	}
	return nil
}

// confirm checks the backups and asks. It returns the check value of the DKEK to retire; empty without --retire.
func (f *retireFlags) confirm(a *cli.App, c *cobra.Command) (former string, err error) {
	if !f.wanted {
		return "", nil
	}
	err = a.InSession(c, func(ctx context.Context, s *cli.Session) error {
		var d api.DKEK
		if err := s.Call(ctx, api.DKEKStatus, nil, &d); err != nil {
			return err
		}
		if d.Rekey == nil {
			return cli.Hint("nodectl dkek rekey replaces the DKEK", errors.New("there is no former DKEK to retire"))
		}
		if d.Rekey.Step != api.RekeyRetire && d.Rekey.Step != api.RekeyDone {
			return cli.Hint("nodectl dkek rekey goes on with it",
				fmt.Errorf("the former DKEK is still needed: the rekey is at step %d, %s", d.Rekey.Number, d.Rekey.Step))
		}
		former = d.Rekey.FormerKCV
		if err := f.compare(ctx, s, d); err != nil {
			return err
		}
		return a.Confirm(ctx, fmt.Sprintf("the shares of the former DKEK %s are erased: no backup from before the rewrap can then be restored, "+
			"nor such a backup of a program that embeds the nodes", former))
	})
	return former, err
}

// compare returns an error unless the new backup needs only the new DKEK, and has every version of the one from before.
func (f *retireFlags) compare(ctx context.Context, s *cli.Session, d api.DKEK) error {
	var had backupVersions
	if !f.noCompare {
		before, err := had.read(ctx, s, f.before)
		if errors.Is(err, fs.ErrNotExist) {
			return cli.Hint("name a backup from before the rekey, or give --no-compare if none is left", err)
		}
		if err != nil {
			return err
		}
		if kcv := keysUnder(before); kcv != d.Rekey.FormerKCV {
			return cli.Hint("give --before the file that nodectl dkek rekey --before wrote, or another backup from before the rekey",
				fmt.Errorf("%s is a backup under the DKEK %s, and the former one is %s", f.before, cmp.Or(kcv, "none"), d.Rekey.FormerKCV))
		}
	}
	if isAbsent(f.after) {
		if _, err := s.Operator().Backup(ctx, f.after); err != nil {
			return err
		}
		s.App.Say("wrote the backup %s", f.after)
	} else {
		s.App.Say("%s is there already, and stays: it lacks keys that were made after it", f.after)
	}
	var has backupVersions
	after, err := has.read(ctx, s, f.after)
	if err != nil {
		return err
	}
	if counts := after.State.RekeyCounts(); backupcmd.DescribeBackup(after).KCV != d.KCV || after.State.RewrapDue() ||
		counts.NotRewrapped+counts.FormerBlobs > 0 {
		return cli.Hint("give --backup the name of a new file", fmt.Errorf("%s is from before the former wrapped keys were dropped", f.after))
	}
	missing, destroyed := had.lackingIn(has)
	if missing != nil {
		return cli.Hint("nothing was erased. Find out why, and see docs/rekey.md; after the restore of an earlier backup that is right: --no-compare",
			fmt.Errorf("%s of %s: %s", words.Count(len(missing), "key version is missing or changed", "key versions are missing or changed"),
				f.before, someOf(missing)))
	}
	if destroyed != nil {
		s.App.Say("%s, and will be lost for good: %s",
			words.Count(len(destroyed), "key version of "+f.before+" was destroyed since", "key versions of "+f.before+" were destroyed since"),
			someOf(destroyed))
	}
	if !f.noCompare {
		s.App.Say("%s has every key version of %s that was not destroyed, under the new DKEK only", f.after, f.before)
	}
	return nil
}

// keysUnder returns the check value of the DKEK on which the keys of a backup depend.
func keysUnder(b *fsm.BackupSummary) string {
	if former, ok := b.State.Former(); ok && b.State.RewrapDue() {
		return former.KCV.String()
	}
	return backupcmd.DescribeBackup(b).KCV
}

// someOf lists up to 50 names.
func someOf(names []string) string {
	const most = 50
	if len(names) > most {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:most], ", "), len(names)-most)
	}
	return strings.Join(names, ", ")
}

// backupVersions are the keys of a backup, without their blobs.
type backupVersions struct {
	names map[fsm.KeyID]string
	marks map[fsm.VersionRef]dkek.Hash // of the public key or the check of a live version; zero for a destroyed one
}

func (v *backupVersions) read(ctx context.Context, s *cli.Session, path string) (*fsm.BackupSummary, error) {
	v.names, v.marks = map[fsm.KeyID]string{}, map[fsm.VersionRef]dkek.Hash{}
	b, err := backupfile.Scan(ctx, s.App.Busy, path, func(k *fsm.Key) { v.names[k.ID] = k.Name }, func(version *fsm.Version) {
		if v.marks[version.Ref()] = (dkek.Hash{}); version.State.Live() {
			v.marks[version.Ref()] = sha256.Sum256(slices.Concat(version.Material.Public, version.Material.Check))
		}
	})
	if err != nil {
		return nil, err
	}
	if _, err := backupfile.Compare(b, s.File); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return b, nil
}

// lackingIn names the live versions that a later backup lacks, and those that it has as destroyed.
func (v *backupVersions) lackingIn(later backupVersions) (missing, destroyed []string) {
	for ref, mark := range v.marks {
		now, there := later.marks[ref]
		if mark == (dkek.Hash{}) || now == mark && later.names[ref.Key] == v.names[ref.Key] {
			continue
		}
		if name := fmt.Sprintf("%s@%d", v.names[ref.Key], ref.N); there && now == (dkek.Hash{}) {
			destroyed = append(destroyed, name)
		} else {
			missing = append(missing, name)
		}
	}
	slices.Sort(missing)
	slices.Sort(destroyed)
	return missing, destroyed
}

package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
)

// clusterBackup returns the "nodectl cluster backup" command.
func clusterBackup(a *cli.App) *cobra.Command {
	var out string
	c := &cobra.Command{
		Use: "backup --out FILE", Short: "write a backup of the cluster's state (or inspect one)",
		Long: `Writes the current state of the whole cluster to a file (mode 0600), then reads the
file back and verifies it. The node that supplies the backup signs it. The cluster
must have a quorum.

The backup contains the members, operators, clients, policy, ceremonies, public data
about the DKEK shares and the newest audit records. For every key, it contains the
name, the public key and the wrapped (encrypted) key. It contains no DKEK, share, PIN
or seal secret. Destroying a key later does not remove it from the backup.

To restore the backup (nodectl cluster restore), you need the required number of
operators, and either enough members with their shares, or escrow files or share files.

Create a backup after each change: if all machines are lost, so is every change since
the newest backup. For automatic backups, set backup-dir in a node's configuration (see
nodectl run).`,
		Example: `  nodectl cluster backup --out custodians.backup
  nodectl --addr unix:/run/keycustodian/socket cluster backup --out custodians.backup`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := backupfile.CheckAbsent(out); err != nil { // fail before prompting for a passphrase
				return err
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				b, err := s.Operator().Backup(ctx, out)
				if err != nil {
					return err
				}
				checks, err := backupfile.CheckOrigin(b, s.File)
				if err != nil {
					return err
				}
				a.Infof("wrote %s, read it back and verified it", out)
				return showBackup(a, b, checks, nil /* rehearsal */)
			})
		},
	}
	c.Flags().StringVar(&out, "out", "", "`FILE` for the backup; it must not exist yet")
	c.MarkFlagRequired("out")
	c.AddCommand(backupInspect(a), backupExtract(a), backupFetch(a))
	return c
}

// backupInspect returns the "nodectl cluster backup inspect" command, which runs up to three checks. Verify checks
// the file's own signatures. CheckOrigin compares the backup with the user's cluster file, if there is one. With
// --escrow, a rehearsal checks that the user's escrowed share is suitable for a restore from this backup.
func backupInspect(a *cli.App) *cobra.Command {
	var flags rehearsalFlags
	c := &cobra.Command{
		Use:   "inspect FILE",
		Short: "verify a backup file offline, and show its contents and what a restore requires",
		Long: `Verifies a backup file offline and shows what it contains. If FILE is a directory,
the command inspects the newest backup there.

The command checks that the member named in the file signed all of it, and that a
chain of signatures leads from the first operators to the backup's operators. A file
that is entirely forged could pass these checks. If you have a cluster file
(--cluster), the backup must therefore also belong to that cluster, and its signer
and operators are compared with those in the cluster file. The output lists what was
and was not checked.

A backup from before the last change of operators or policy can only be partly
verified; nodectl cluster restore checks the rest. If its signer is not in the
cluster file either, the command shows the backup and then fails.

With --escrow, the command rehearses a restore without a cluster. It verifies your share
and lists what the backup can restore. It fails unless the share belongs to the DKEK
that wraps all keys in the backup. It does not reconstruct the DKEK, so it cannot prove
that the keys can be unwrapped.`,
		Example: `  nodectl cluster backup inspect custodians.backup
  nodectl cluster backup inspect custodians.backup -o json
  nodectl cluster backup inspect custodians.backup --escrow . --identity alice.key`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			clusterFile, err := a.ReadClusterFile(ctx)
			if err != nil && !errors.Is(err, fs.ErrNotExist) {
				return err
			}
			// If the argument is a directory, it can hold backups of several clusters, and query selects among them.
			// A rehearsal ignores a cluster whose newest backup was made during an unfinished rebuild.
			query := backupfile.Query{SkipUnfinished: flags.escrow != ""}
			if clusterFile != nil {
				query.Cluster = clusterFile.Cluster.ID
			}
			path, err := backupfile.SelectNewest(ctx, a, args[0], query)
			if err != nil {
				return err
			}
			b, err := backupfile.Verify(ctx, a.StartProgress, path, path)
			if err != nil {
				return err
			}
			if flags.escrow != "" {
				warnIfRebuilt(a, path, b)
			}
			checks, err := backupfile.CheckOrigin(b, clusterFile)
			if err != nil {
				return fmt.Errorf("%s: %w", path, err)
			}
			if clusterFile == nil {
				a.Infof("note: there is no cluster file to verify the backup against: " +
					"check that the operators shown are yours")
			}
			rehearsal, err := flags.rehearse(ctx, a, path, b, clusterFile)
			if err != nil {
				return err
			}
			if err := showBackup(a, b, checks, rehearsal); err != nil {
				return err
			}
			if err := checks.Err(); err != nil {
				return fmt.Errorf("%s: %w", path, err)
			}
			return nil
		},
	}
	flags.register(c)
	return c
}

// backupOutput is the description of a backup that the backup, inspect and extract commands print.
type backupOutput struct {
	Cluster     string         `json:"cluster"`
	Name        string         `json:"name"`
	Incarnation uint64         `json:"incarnation"`
	Index       uint64         `json:"index"`
	Time        time.Time      `json:"time"`
	MadeBy      string         `json:"made_by"`
	Members     []memberOutput `json:"members"`
	GovernSet   uint64         `json:"operator_set"`
	Approvals   int            `json:"approvals"`
	Operators   []string       `json:"operators"`
	Keys        int            `json:"keys"`
	Versions    map[string]int `json:"versions"` // the number of key versions in each state
	Epoch       uint64         `json:"epoch"`    // the current sharing's epoch, or 0 if there is no DKEK
	Threshold   int            `json:"threshold"`
	Holders     []string       `json:"holders"`
	KCV         string         `json:"kcv,omitempty"`
	// FormerKCV is the key check value of the former DKEK, if the backup has keys that are wrapped under it.
	// NeedsFormer is true if a restore requires that DKEK.
	FormerKCV   string   `json:"former_kcv,omitempty"`
	NeedsFormer bool     `json:"needs_former,omitempty"`
	Digest      string   `json:"digest"`   // the digest of the replicated state
	Hash        string   `json:"hash"`     // the hash of the file's snapshot
	Verified    bool     `json:"verified"` // false if the cluster file's members or operators do not confirm the backup
	Checked     []string `json:"checked"`
	Unchecked   []string `json:"unchecked,omitempty"`
	Restore     string   `json:"restore"` // what a restore requires

	Rebuild   string                `json:"rebuild,omitempty"`   // the files that replace lost shares
	Rehearsal []approvecmd.PlanLine `json:"rehearsal,omitempty"` // the result of inspect --escrow
}

type memberOutput struct {
	Name        string `json:"name"`
	ID          string `json:"id"`
	Address     string `json:"address"`
	Fingerprint string `json:"fingerprint"`
}

// showBackup prints a backup's description, the results of its origin checks, and the rehearsal, if there was one.
func showBackup(
	a *cli.App, b *fsm.BackupSummary, checks backupfile.OriginChecks, rehearsal []approvecmd.PlanLine,
) error {
	shown := describeBackup(b)
	shown.Rebuild, shown.Rehearsal = describeRequiredFiles(b.State, shown), rehearsal
	// The cluster file can fail to confirm a backup in two ways: the backup predates the file's pinned operators
	// (Older), or the file does not list its signer (UnknownSigner). In JSON, either makes "verified" false. The
	// table shows "no" only if both apply, which is when checks.Err returns an error.
	shown.Verified = !checks.Older && !checks.UnknownSigner
	shown.Checked, shown.Unchecked = checks.Checked, checks.Unchecked
	verdict := "yes"
	if checks.Err() != nil {
		verdict = "no"
	} else if len(checks.Unchecked) > 0 {
		verdict = "partly"
	}
	return a.PrintResult(shown, func(w io.Writer) {
		cli.Row(w, "cluster", shown.Cluster+" "+shown.Name)
		cli.Row(w, "incarnation", shown.Incarnation)
		cli.Row(w, "index", shown.Index)
		cli.Row(w, "made", words.Time(shown.Time)+" by "+shown.MadeBy)
		for _, m := range shown.Members {
			cli.Row(w, "member", m.Name+" "+m.ID+" "+m.Address+" "+m.Fingerprint)
		}
		cli.Row(w, "operators",
			fmt.Sprintf("set %d: %d of %d must approve", shown.GovernSet, shown.Approvals, len(shown.Operators)))
		for _, o := range shown.Operators {
			cli.Row(w, "  operator", o)
		}
		cli.Row(w, "keys", shown.Keys)
		for state := fsm.Enabled; state <= fsm.DestroyedExcept; state++ {
			if n := shown.Versions[state.String()]; n > 0 {
				cli.Row(w, "  versions "+state.String(), n)
			}
		}
		if shown.Epoch > 0 {
			cli.Row(w, "DKEK", fmt.Sprintf("epoch %d, any %d of %s, KCV %s",
				shown.Epoch, shown.Threshold, words.Count(len(shown.Holders), "holder"), shown.KCV))
		} else {
			cli.Row(w, "DKEK", "none")
		}
		if shown.FormerKCV != "" {
			cli.Row(w, "former DKEK", "KCV "+shown.FormerKCV+": it opens keys in this backup")
		}
		cli.Row(w, "digest", shown.Digest)
		cli.Row(w, "hash", shown.Hash)
		cli.Row(w, "verified", verdict)
		for _, text := range shown.Checked {
			cli.Row(w, "  checked", text)
		}
		for _, text := range shown.Unchecked {
			cli.Row(w, "  not checked", text)
		}
		cli.Row(w, "to restore it", shown.Restore)
		if shown.Rebuild != "" {
			cli.Row(w, "without holders", shown.Rebuild)
		}
		for _, line := range rehearsal {
			cli.Row(w, line.Label, line.Text)
		}
	})
}

// describeBackup summarises the contents of a backup and the requirements for restoring it.
func describeBackup(b *fsm.BackupSummary) backupOutput {
	view := b.State
	cluster, _ := view.Cluster() // VerifyBackup accepts no backup without a cluster
	shown := backupOutput{
		Cluster: b.Cluster.String(), Name: cluster.Name, Incarnation: b.Incarnation, Index: b.Index,
		Time:    time.UnixMilli(b.Time).UTC(),
		Members: []memberOutput{}, GovernSet: cluster.Operators.Number, Approvals: cluster.Operators.Approvals,
		Operators: []string{},
		Keys:      view.Count(fsm.TableKeys), Versions: map[string]int{}, Holders: []string{},
		Digest: view.Digest().String(), Hash: b.Hash.String(),
	}
	for m := range view.Members() {
		shown.Members = append(shown.Members, memberOutput{m.Name, m.ID.String(), m.Addr, m.Fingerprint.String()})
		if m.ID == b.Node {
			shown.MadeBy = m.Name
		}
	}
	for _, o := range cluster.Operators.Operators {
		shown.Operators = append(shown.Operators, o.Name+" "+o.Fingerprint().String())
	}
	for state, count := range b.Versions {
		shown.Versions[state.String()] += count
	}

	// A restore requires the operators' signatures and, if there is a DKEK, a threshold of its holders.
	signatures := fmt.Sprintf("%d of %d operators' signatures", cluster.Operators.Approvals,
		len(cluster.Operators.Operators))
	proven, ok := view.ProvenSharing()
	if !ok {
		shown.Restore = "it holds no wrapped keys, as there is no DKEK yet; " + signatures
		return shown
	}
	shown.Epoch, shown.Threshold, shown.KCV = proven.Plan.Epoch, proven.Plan.Threshold, proven.KCV.String()
	for _, h := range proven.Plan.Holders {
		name := h.Node.String()
		if m, ok := view.Member(h.Node); ok {
			name = m.Name
		}
		shown.Holders = append(shown.Holders, name)
	}
	shown.Restore = fmt.Sprintf("%d of these holders with their data folders, shares of epoch %d and seal secrets: "+
		"%s; and %s",
		shown.Threshold, shown.Epoch, strings.Join(shown.Holders, ", "), signatures)

	// After a rekey, a key may be wrapped under the former DKEK alone (NotRewrapped) or under both DKEKs
	// (FormerBlobs). The former DKEK is required until the keys have been rewrapped under the current one.
	if counts := view.RekeyCounts(); counts.NotRewrapped+counts.FormerBlobs > 0 && proven.Plan.Former != nil {
		shown.FormerKCV, shown.NeedsFormer = proven.Plan.Former.KCV.String(), view.RewrapDue()
	}
	if shown.NeedsFormer {
		shown.Restore += "; and the former DKEK must not be retired"
	}
	return shown
}

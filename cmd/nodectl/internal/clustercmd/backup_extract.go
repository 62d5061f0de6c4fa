package clustercmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
)

// backupExtract returns the "nodectl cluster backup extract" command. Embedded nodes store their replicated state
// as a section of their host program's snapshot, and the command converts that section to a backup file.
func backupExtract(a *cli.App) *cobra.Command {
	var out string
	var offset int64
	c := &cobra.Command{
		Use: "extract SNAPSHOT --out FILE", Short: "extract an unsigned backup from a database's snapshot",
		Long: `Extracts the keycustodian state from a snapshot or backup of a program that embeds
nodes, and writes it as an unsigned backup. The command works offline. Anyone with write
access to the snapshot could have forged that state, so the backup can only be used with
nodectl cluster restore --trust FILE.`,
		Example: "  nodectl cluster backup extract state.bin --out custodians.unsigned",
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			b, err := extractToFile(ctx, args[0], offset, out)
			if err != nil {
				return err
			}
			a.Infof("wrote %s, which is unsigned: pass it to nodectl cluster restore --trust", out)
			shown := describeBackup(b)
			shown.Restore, shown.Rebuild = "only with --trust: it is unsigned", describeRequiredFiles(b.State, shown)
			return a.PrintResult(shown, func(w io.Writer) {
				cli.Row(w, "cluster", shown.Cluster+" "+shown.Name)
				cli.Row(w, "last change", words.Time(shown.Time))
				cli.Row(w, "keys", shown.Keys)
				cli.Row(w, "KCV", cmp.Or(backupfile.RequiredKCV(b), "none"))
				cli.Row(w, "hash", shown.Hash)
			})
		},
	}
	c.Flags().StringVar(&out, "out", "", "`FILE` for the backup; it must not exist yet")
	c.Flags().Int64Var(&offset, "offset", -1,
		"use the keycustodian section that begins at byte `N`, if the snapshot contains several")
	c.MarkFlagRequired("out")
	return c
}

// extractToFile extracts an unsigned backup from a host program's snapshot. It creates the file out only if the
// extraction succeeds. offset is the position of the section. If offset is negative, the snapshot is searched, and
// must contain exactly one section.
func extractToFile(ctx context.Context, snapshot string, offset int64, out string) (*fsm.BackupSummary, error) {
	if info, err := os.Stat(snapshot); err == nil && !info.Mode().IsRegular() {
		return nil, usage.Errorf("%s must be a regular file, such as state.bin in a Raft snapshot's directory",
			snapshot)
	}
	if err := backupfile.CheckAbsent(out); err != nil {
		return nil, err
	}
	temp, err := atomicfile.Create(out, atomicfile.Options{Mode: 0o600})
	if err != nil {
		return nil, err
	}
	defer temp.Discard()
	b, err := userfile.Read(ctx, snapshot, func(file *os.File) (*fsm.BackupSummary, error) {
		b, err := node.ExtractBackup(temp, file, offset)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", snapshot, err)
		}
		return b, nil
	})
	if err != nil {
		return nil, err
	}
	if err := temp.Commit(); err != nil {
		return nil, err
	}
	return b, atomicfile.SyncDir(filepath.Dir(out))
}

package backupcmd

import (
	"errors"
	"io/fs"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func TestTheQuestionNamesLostMembersOnlyIfThereAreAny(t *testing.T) {
	t.Parallel()
	wants := []string{"incarnation 2", "incarnation 2; 1 member", "incarnation 2; 2 members"}
	for lost, want := range wants {
		statement := &fsm.RecoverStatement{Incarnation: 2, Lost: make([]dkek.NodeID, lost)}
		said := planExecutor{promptFormat: "incarnation %d"}.prompt(statement)
		if before, _, _ := strings.Cut(said, " will be removed"); before != want {
			t.Errorf("%d are lost: %s", lost, said)
		}
	}
}

func TestARecoveryAcceptsARelativeBackupDirectory(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	var flags recoveryFlags
	c := &cobra.Command{}
	flags.config.RegisterFlags(c)
	args := []string{"--backup-dir", "offsite", "--dir", filepath.Join(dir, "missing"), "--name", "a", "--listen", "127.0.0.1:7400"}
	if err := c.ParseFlags(args); err != nil {
		t.Fatal(err)
	}
	_, err := openStopped(t.Context(), &cli.App{Getenv: func(string) string { return "" }}, c, &flags)
	if !errors.Is(err, fs.ErrNotExist) || flags.config.Backups.Dir != filepath.Join(dir, "offsite") {
		t.Errorf("backup-dir is %s, and the error is not the missing data directory: %v", flags.config.Backups.Dir, err)
	}
}

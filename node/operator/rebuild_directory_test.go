package operator_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestARebuildFromDirectoriesKeepsItsFiles(t *testing.T) {
	inLostSite(t, func(t *testing.T, s *lostSite) {
		ctx, dir, with := t.Context(), t.TempDir(), []string{"alice", "bob"}
		must(t, os.Rename(s.setup.From.Backup, filepath.Join(dir, "first")))
		must(t, os.WriteFile(filepath.Join(dir, "alice"), s.escrows["alice"], 0o600))
		_, err := s.as(0).Client().KeyRotate(ctx, api.KeyRequest{Key: "app/data"})
		must(t, err)
		late := s.backUp()
		s.setup.From.Backup, s.setup.DKEK = dir, &operator.DKEKSource{EscrowPath: dir}
		s.loseNodes()
		s.rebuild(s.until(dkekStep))
		unfinished := s.backUp()
		must(t, os.Rename(late, filepath.Join(dir, "late")))
		s.rebuild(s.once)
		s.checkService() // without the version that only the late backup has

		// Each operator now has two escrows of one DKEK, and a second rebuild uses the newer one.
		s.setup.From.Backup, s.setup.DKEK.EscrowPath = filepath.Dir(unfinished), s.people[0].folder
		s.loseNodes()
		wantText(t, s.once(ctx, s.people[0]), "without a usable backup")
		s.setup.From.Backup = s.people[0].folder
		enter := func(i int, file operator.EscrowFile) error {
			op := operator.New(operator.Config{Client: s.Socket(s.nodes[i])})
			_, err := op.EnterEscrowFiles(ctx, fsm.CeremonyCreate, with, file)
			return err
		}
		own := func(i int) operator.EscrowFile {
			return operator.EscrowFile{Name: s.people[i].folder, Identities: s.people[i].keys}
		}
		var operators sync.WaitGroup
		defer operators.Wait()
		operators.Go(func() { s.both(s.once) })
		s.Eventually("the node accepts Alice's file", func() bool { return enter(0, own(0)) == nil })
		s.Eventually("Bob's older file is refused", func() bool {
			return strings.Contains(fmt.Sprint(enter(1, s.escrowOf(1))), "of another escrow of this DKEK")
		})
		must(t, enter(1, own(1)))
		operators.Wait()
		s.checkService()
	})
}

package operator_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestARebuildFromDirectoriesKeepsItsFiles(t *testing.T) {
	testtier.Long(t)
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
		s.postPlanWithAnotherBackup()
		s.rebuild(s.once)
		s.checkService() // without the version that only the late backup has

		// Each operator now has two escrows of one DKEK, and a second rebuild uses the newer one.
		s.setup.From.Backup, s.setup.DKEK.EscrowPath = filepath.Dir(unfinished), s.people[0].folder
		s.loseNodes()
		wantText(t, s.once(ctx, s.people[0]), "no usable backup")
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
		older := operator.EscrowFile{Name: t.TempDir(), Identities: s.people[1].keys}
		must(t, os.WriteFile(filepath.Join(older.Name, "bob"), s.escrows["bob"], 0o600))
		s.Eventually("Bob's older file is refused", func() bool {
			return strings.Contains(fmt.Sprint(enter(1, older)), "a different escrow of this DKEK")
		})
		must(t, enter(1, own(1)))
		operators.Wait()
		s.checkService()
	})
}

// postPlanWithAnotherBackup posts a newer copy of the rebuild's plan, which nobody has approved.
func (s *lostSite) postPlanWithAnotherBackup() {
	t, ctx, bob := s.T, s.T.Context(), s.as(1)
	p, err := bob.PlanSetup(ctx, s.setup)
	must(t, err)
	posted, err := bob.Client().PlanShow(ctx, api.PlanQuery{ID: p.ID})
	must(t, err)
	time.Sleep(time.Second)
	now := []byte("${1}" + time.Now().UTC().Format(time.RFC3339))
	document := regexp.MustCompile(`("(?:created|made)": ?")[^"]+`).ReplaceAll(posted.Document, now)
	_, err = bob.Client().PlanPost(ctx, api.PlanPostRequest{
		ID: api.PlanID(document), Document: document, PlanProgress: api.PlanProgress{State: api.PlanStopped},
	})
	must(t, err)
}

// Release 0.5.0 accepts the files of any one escrow of the DKEK, whichever the plan names.
func TestNamedFilesOfAnotherEscrowThanThePlansAreAccepted(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		s.rebuild(s.once)
		s.setup.From.Backup, s.setup.DKEK = s.backUp(), &operator.DKEKSource{EscrowPath: s.people[0].folder}
		s.loseNodes()
		s.rebuild(s.once) // enters the files of the first escrow
		s.checkService()
	})
}

func TestTheFormerEscrowFileCountsUntilTheRewrap(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		ctx, alice, busy := t.Context(), s.as(0), func(string) func() { return func() {} }
		former, err := escrowfile.Parse(filepath.Join(t.TempDir(), "alone"), s.escrows["alice"])
		must(t, err)
		due := api.RekeyDeal
		for _, step := range []string{api.RekeyRewrap, api.RekeyRefill} {
			time.Sleep(time.Second)
			opened, err := alice.Client().DKEKRekey(ctx, api.RekeyRequest{Step: due})
			must(t, err)
			for _, op := range []*operator.Operator{alice, s.as(1)} {
				review, err := op.Review(ctx, opened.ID)
				must(t, err)
				_, err = op.Approve(ctx, review)
				must(t, err)
			}
			due = step
			s.Eventually("the next step is "+step, func() bool {
				d, err := alice.Client().DKEKStatus(ctx)
				return err == nil && d.Rekey != nil && d.Rekey.Step == step
			})
			path := s.backUp()
			b, err := backupfile.Verify(ctx, busy, path, path)
			must(t, err)

			// The choice depends only on a file's public part, so an edited copy can stand for the new escrow.
			proven, _ := b.State.ProvenSharing()
			newer, err := escrowfile.Parse("", former.Content)
			must(t, err)
			newer.Sharing.Plan.KCV, newer.Time = proven.KCV, b.Time
			content, err := newer.Encode()
			must(t, err)
			must(t, os.WriteFile(filepath.Join(s.people[0].folder, "newer"), content, 0o600))
			picked, err := escrowfile.Select(t.Logf, s.people[0].folder, escrowfile.PreferencesForBackup(b)...)
			must(t, err)

			warning, isRewrapped := former.OutdatedWarning(ctx, busy, "", filepath.Dir(path)), step == api.RekeyRefill
			if bytes.Equal(picked.Content, content) != isRewrapped || (warning != "") != isRewrapped {
				t.Errorf("before the step %s: picked %v, with the warning %q", step, picked, warning)
			}
		}
	})
}

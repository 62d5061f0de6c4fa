package operator_test

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

func TestARehearsalSaysWhatComesBack(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		rehearse := func(file operator.EscrowFile) error {
			lines, err := operator.New(operator.Config{}).RehearseRestore(t.Context(), s.backUp(), file)
			return fmt.Errorf("%v, %v", lines, err)
		}
		for _, want := range []string{
			"app/data@1, app/data@2", "2 of bob, dave for root", "users with a token: token", "copies 2", "not verified",
		} {
			wantText(t, rehearse(s.escrowOf(2)), want)
		}
		file := s.escrowOf(2)
		file.Identities = s.people[0].keys
		wantText(t, rehearse(file), "the key supplied is")

		other := newSite(t, nodetest.Options{})
		other.both(func(ctx context.Context, f *founder) error { return other.run(ctx, f, other.setup, nil) })
		file.Identities = other.people[0].keys
		file.Content, _ = os.ReadFile(escrowPath(other.people[0].folder, "alice"))
		wantText(t, rehearse(file), "last.backup requires the DKEK")
	})
}

func TestARehearsalComparesAPaperShareWithTheBackup(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		own := s.escrowOf(0)
		file, err := escrowfile.Parse(own.Name, own.Content)
		must(t, err)
		// Alice's share still matches its commitments if only another person's commitment differs.
		other := (slices.Index(file.People, file.Person()) + 1) % len(file.People)
		file.Sharing.Dealings[0].Commitments[other][0]++
		file.Content, err = file.Encode()
		must(t, err)
		own.Content = []byte(file.PaperText())
		_, err = s.as(0).RehearseRestore(t.Context(), s.backUp(), own)
		wantText(t, err, "not from the set of shares")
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

package operator_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/keybackup"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// deleteTogether deletes a key or version, with the approvals of both operators.
func (s *lostSite) deleteTogether(request api.KeyDeleteRequest) {
	ctx, alice := s.T.Context(), s.as(0).Client()
	_, err := alice.KeyDelete(ctx, request)
	refusal, ok := errors.AsType[*api.Error](err)
	if !ok || refusal.Pending == nil {
		s.T.Fatalf("the deletion of %s does not wait for approvals: %v", request.Key, err)
	}
	for i := range 2 {
		op := s.as(i)
		review, err := op.Review(ctx, refusal.Pending.Ceremony)
		must(s.T, err)
		_, err = op.Approve(ctx, review)
		must(s.T, err)
	}
	_, err = alice.KeyDelete(ctx, request)
	must(s.T, err)
}

// destroy deletes keys or versions, and waits for the policy's period.
func (s *lostSite) destroy(refs ...string) {
	for _, ref := range refs {
		s.deleteTogether(api.KeyDeleteRequest{Key: ref})
	}
	virtualtime.Sleep(3 * time.Minute)
}

func (s *lostSite) importBackup(path string) error {
	file, err := os.Open(path)
	must(s.T, err)
	defer file.Close()
	backup, err := keybackup.Open(file, keybackup.Options{})
	must(s.T, err)
	_, err = backup.Import(s.T.Context(), keybackup.Through(s.as(0).Client()))
	return err
}

func (s *lostSite) rebuildFromNewBackup(from operator.Rebuild) {
	from.Backup = s.backUp()
	s.setup.From = &from
	s.loseNodes()
	s.rebuild(s.once)
}

func TestDestroyedKeysStayDestroyedAfterTwoRebuilds(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		old, origin := s.nodes[0].View(), s.nodes[0].View().OriginID()
		_, err := s.as(0).Client().KeyEnable(t.Context(), api.KeyRequest{Key: "app/data@1"})
		must(t, err)
		s.destroy("app/data@2", "app/own")
		s.former = s.service()
		for range 2 {
			s.rebuildFromNewBackup(operator.Rebuild{})
			s.checkService()
			c := s.as(0).Client()
			_, err := c.KeyCreate(t.Context(), api.KeyCreateRequest{Name: "app/own", Type: "ed25519"})
			wantText(t, err, "cannot be reused")
			_, err = c.KeyEncrypt(t.Context(), api.EncryptRequest{Key: "app/data", Plaintext: []byte{1}})
			wantText(t, err, "destroyed")
			for _, name := range []string{"app/data", "app/own"} {
				key, _ := old.Key(name)
				v, _ := old.Version(key.ID, key.Newest)
				request := api.KeyImportRequest{Name: "copy", File: v.Material.Blob, Type: string(key.Type)}
				_, err := c.KeyImport(t.Context(), request)
				wantText(t, err, "even after it is destroyed")
			}
			if got := s.nodes[0].View().OriginID(); got != origin {
				t.Errorf("the origin is %v, want %v", got, origin)
			}
		}
	})
}

func TestALeftOutKeyWithADestroyedVersionStaysImportable(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.destroy("app/data@1")
		s.former = s.service()
		s.rebuildFromNewBackup(operator.Rebuild{WithoutKeys: []string{"app/data", "app/own"}})
		// The destroyed version has retained the key, so adding its other version needs approvals.
		unapproved, ok := errors.AsType[*api.Error](s.importBackup(s.setup.From.Backup))
		if !ok || unapproved.Pending == nil {
			t.Fatalf("the import does not wait for approvals: %v", unapproved)
		}
		for person := range 2 {
			op := s.as(person)
			review, err := op.Review(t.Context(), unapproved.Pending.Ceremony)
			must(t, err)
			_, err = op.Approve(t.Context(), review)
			must(t, err)
		}
		must(t, s.importBackup(s.setup.From.Backup))
		s.checkService()
	})
}

func TestRevocationsAndLeaversSurviveTwoRebuilds(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		clients, err := s.as(0).Client().ClientList(t.Context())
		must(t, err)
		token := clients.Clients[slices.IndexFunc(clients.Clients, func(c api.Client) bool { return c.Name == "token" })]
		_, err = s.as(0).Client().ClientRemove(t.Context(), api.ClientRemoveRequest{Client: "app"})
		must(t, err)
		s.setup.Escrow = s.setup.Escrow[:2] // Carol leaves
		alice := nodetest.NewOperator("alice's new key")
		s.setup.From = &operator.Rebuild{Backup: s.backUp(), WithoutClients: []string{"token"}}
		s.people[0].signer, s.setup.People[0].Public = alice.Key, alice.Public().Public
		s.loseNodes()
		wantWarningLine(t, s.reviewAs(0), "client dave was granted access by a former operator")
		s.rebuild(s.once)

		check := func(devices int) {
			c := s.as(0).Client()
			_, err := c.ClientAdd(t.Context(), api.ClientAddRequest{
				Name: "token", Fingerprint: token.Fingerprint, Role: api.User, Auth: api.AuthToken,
				Prefixes: token.Prefixes, Verbs: token.Verbs, EndsAt: token.EndsAt,
			})
			wantText(t, err, "was removed, and may have been stolen")
			removed, err := c.ClientRemoved(t.Context())
			must(t, err)
			st, err := c.ClusterStatus(t.Context())
			must(t, err)
			if len(removed.Clients) != 2 || len(st.DKEK.FormerDevices) != devices ||
				!slices.Equal(st.DKEK.FormerOperators, []string{"alice"}) {
				t.Errorf("removed clients: %v; %+v", removed, st.DKEK)
			}
			for _, want := range []string{
				"dkek_access bad", "escrow share of carol still works", "granted by a former operator: dave",
				"newer than the backup", "(before the rebuild), still has",
			} {
				wantText(t, fmt.Errorf("%v %v", st.Protections, st.Warnings), want)
			}
		}
		check(3)
		s.rebuildFromNewBackup(operator.Rebuild{})
		check(6)
	})
}

func TestAClientThatHasExpiredCountsAsRemovedAfterARebuild(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		for _, m := range s.nodes {
			m.Crash()
		}
		virtualtime.Sleep(time.Hour)
		s.withNodes()
		s.rebuild(s.once)
		if removed := s.nodes[0].View().RemovedClients(); len(removed) != 1 || removed[0].Name != "token" {
			t.Errorf("the removed clients are %v, want only token", removed)
		}
	})
}

func TestARebuildDoesNotEndWithOtherRecords(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		s.rebuild(s.until(keysStep))
		invented, err := fsm.NewInheritance([]fsm.InheritedRecord{{RemovedMember: dkek.Fingerprint{1}}})
		must(t, err)
		for _, batch := range [][]byte{invented.Batches[0], nil} { // an invented record, and then none at all
			_, err := s.as(0).Client().ClusterInherit(t.Context(), api.InheritRequest{Batch: batch})
			must(t, err)
			wantText(t, s.askBobToResume(func(*api.GovernRequest) {}), "differ from those of the backup")
		}
		s.rebuild(s.once) // the author's command sends the right records
		s.checkService()
	})
}

func TestAnApproverRefusesARebuildWithoutRecords(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		ctx, alice := t.Context(), s.as(0)
		p, err := alice.PlanSetup(ctx, s.setup)
		must(t, err)
		p, err = alice.WithoutRecords(ctx, p)
		must(t, err)
		must(t, alice.ApprovePlan(ctx, p))
		s.both(func(ctx context.Context, f *founder) error {
			// Alice has approved the plan, so her command resumes it and waits for Bob.
			want := map[string]string{"alice": "deadline exceeded", "bob": "the plan of alice does not restore the backup's records"}
			wantText(t, s.once(ctx, f), want[f.Name])
			return nil
		})
		must(t, alice.CancelPlan(ctx, p, "no records"))
		s.rebuild(s.once)
		s.checkService()
	})
}

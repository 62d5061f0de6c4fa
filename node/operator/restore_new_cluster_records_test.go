package operator_test

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

// These tests check what a new cluster retains of its original.

// loseToNewCluster gives the operators a backup, destroys the nodes, and prepares those of a new cluster. keys are as
// in [restoring.newCluster].
func (s *lostSite) loseToNewCluster(keys ...*nodetest.Operator) *restoringAnew {
	original := &restoring{lostSite: s}
	original.giveBackup("last.backup", 0, 1)
	s.CrashAll(s.nodes...)
	next := original.newCluster(keys...)
	next.former = s.former
	return next
}

// finish runs the restore, and returns the new cluster.
func (s *restoringAnew) finish() *lostSite {
	s.inTurn(s.restoreOnce)
	return s.lostSite
}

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

func TestDestroyedKeysStayDestroyedInTwoNewClusters(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		old, origin := s.nodes[0].View(), s.nodes[0].View().OriginID()
		_, err := s.as(0).Client().KeyEnable(t.Context(), api.KeyRequest{Key: "app/data@1"})
		must(t, err)
		s.destroy("app/data@2", "app/own")
		s.former = s.service()
		for range 2 {
			s = s.loseToNewCluster().finish()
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

func TestRevocationsAndLeaversSurviveTwoNewClusters(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		clients, err := s.as(0).Client().ClientList(t.Context())
		must(t, err)
		token := clients.Clients[slices.IndexFunc(clients.Clients, func(c api.Client) bool { return c.Name == "token" })]
		for _, name := range []string{"app", "token"} {
			_, err = s.as(0).Client().ClientRemove(t.Context(), api.ClientRemoveRequest{Client: name})
			must(t, err)
		}
		s.setup.Escrow = s.setup.Escrow[:2] // Carol leaves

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
				"newer than the backup",
			} {
				wantText(t, fmt.Errorf("%v %v", st.Protections, st.Warnings), want)
			}
		}
		s = s.loseToNewCluster(nodetest.NewOperator("alice's new key")).finish()
		check(3)

		// Alice's old escrow key has the name of a removed operator, but a completed escrow has included it since.
		s = s.loseToNewCluster().finish()
		check(6)
	})
}

// storedByPrograms describes the values by which programs recognise key versions. The KMS plugin stores a version's
// creation time.
func (s *lostSite) storedByPrograms() (text string) {
	for key, err := range s.as(0).Client().Keys(s.T.Context(), api.KeyListQuery{}) {
		must(s.T, err)
		for _, v := range key.Versions {
			text += fmt.Sprintln(key.Name, key.CreatedAt, v.Number, v.CreatedAt)
		}
	}
	return text
}

func TestNewClustersPreserveWhatProgramsStore(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.apply(addingLogin(loginWithOptions()))
		want := s.storedByPrograms()
		s.former = s.service() // a login's fingerprint covers its options
		for range 2 {
			s = s.loseToNewCluster().finish()
			if got := s.storedByPrograms(); got != want {
				t.Fatalf("the new cluster has:\n%swant:\n%s", got, want)
			}
			s.checkService()
			status, err := s.as(0).Client().ClusterStatus(t.Context())
			must(t, err)
			if loss := status.Offsite; loss.At.IsZero() || loss.Versions+loss.Changes > 0 {
				t.Errorf("the restore does not end with an off-site backup: %+v", loss)
			}
		}
	})
}

func TestANewClusterRefusesTheKeysOfARemovedOperator(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, original *lostSite) {
		original.addAndRemoveCarol()
		s := original.loseToNewCluster()
		wantRefusal := func(text string) {
			t.Helper()
			_, err := s.plan()
			wantText(t, err, "operator carol was removed, and "+text)
		}
		wantRefusal("carol has the same operator key") // as a mere escrow holder

		stolen := s.setup.People[2].Public
		s.setup.People[2].Public = nodetest.NewOperator("carol's new key").Public().Public
		wantRefusal("carol has the same escrow key")

		identity, err := testage.GenerateIdentity()
		must(t, err)
		s.setup.Escrow[2].Recipient = identity.Recipient().String()

		// The first new cluster has never had the key, which now returns as an operator with another name.
		s = s.finish().loseToNewCluster()
		s.setup.People[2] = api.OperatorKey{Name: "eve", Public: stolen}
		for _, m := range s.nodes {
			_, err := s.Socket(m).SetupPrepare(t.Context(), api.SetupPrepareRequest{Operators: s.setup.People, Approvals: 2})
			must(t, err)
		}
		wantRefusal("eve has the same operator key")
	})
}

// equip configures a Transit port and scheduled drills, which take effect when the nodes restart.
func (s *lostSite) equip() {
	certificate := nodetest.StartWith(s.T, 1, nodetest.Options{Blank: true, Transit: true}).Members[0].Config.APICertificate
	for _, m := range s.nodes {
		m.Config.TransitListen, m.Config.APICertificate, m.Config.DrillEvery = m.Host+":8200", certificate, 720*time.Hour
	}
}

func TestTheReviewOfARestoreComparesSettings(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, original *lostSite) {
		original.equip()
		setSinks(t, true, original.nodes...)
		s := original.loseToNewCluster()
		s.wantReview("audit-required (file) at "+s.nodes[0].Name, "drill-every (30 days)", "transit-listen (any port)")

		s.equip()
		s.addSinks(s.nodes...)
		p, err := s.plan()
		if must(t, err); strings.Contains(reviewText(p), "missing or weaker") {
			t.Errorf("a restore onto equal nodes warns: %s", reviewText(p))
		}
	})
}

func TestANewClusterWithOneShareFromPaper(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, original *lostSite) {
		file, err := escrowfile.Parse("alice.escrow", original.escrows["alice"])
		must(t, err)
		must(t, os.Remove(escrowPath(original.people[0].folder, "alice")))
		s := original.loseToNewCluster()
		useText := func(text string) {
			s.adjust = func(q *operator.Restore) {
				if q.DKEK.EscrowPath == original.people[0].folder {
					q.DKEK = &operator.DKEKSource{Escrow: []byte(text)}
				}
			}
		}
		before, after, _ := strings.Cut(file.PaperText(), "\n007  ")
		useText(before + "\n007  " + after[4:]) // omits the line's first group of data
		_, err = s.plan()
		wantText(t, err, "line 007")
		useText(file.PaperText())
		s.finish().checkService()
	})
}

func TestTheBriefReviewOfANewClusterShowsAccessAndEachRiskOnce(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		p, err := s.loseToNewCluster().plan()
		must(t, err)
		steps, summary := p.Brief()
		var brief, full string
		for _, line := range slices.Concat(steps, summary) {
			brief += line.Text + "\n"
		}
		for _, step := range p.Steps {
			for _, risk := range append(step.Warnings, step.Final, step.Pauses) {
				if n := strings.Count(brief, risk); risk != "" && n != 1 {
					t.Errorf("%q appears %d times", risk, n)
				}
			}
			if !strings.Contains(brief, step.Text) {
				t.Errorf("%q is missing", step.Text)
			}
			full += strings.Join(step.Details, "\n") + "\n"
		}
		for _, line := range p.Lines {
			full += line.Text + "\n"
			if line.Label == "WARNING" && !strings.Contains(brief, line.Text) {
				t.Errorf("the warning %q is missing", line.Text)
			}
		}
		// These are fingerprints, escrow keys, IDs and the KCV.
		for _, key := range regexp.MustCompile(`\b([0-9a-f]{32,}|age1\w+|[0-9A-F]{16})\b`).FindAllString(full, -1) {
			if !strings.Contains(brief, key) {
				t.Errorf("%s is missing", key)
			}
		}
		if t.Failed() {
			t.Logf("the brief review:\n%s", brief)
		}
	})
}

// Carol was removed after the only backup, so only the cluster files show it.
func TestARemovalAfterTheBackupCounts(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		ctx, carol := t.Context(), s.setup.People[2]
		s.changeOperators(api.GovernRequest{Add: []api.OperatorKey{carol}})
		path, original := s.backUp(), &restoring{lostSite: s}
		s.changeOperators(api.GovernRequest{Remove: []string{fsm.FingerprintOf(carol.Public).String()}})
		_, err := s.as(0).Plans(ctx) // refreshes Alice's cluster file
		must(t, err)

		b, err := backupfile.Verify(ctx, func(string) func() { return func() {} }, path, path)
		must(t, err)
		if set, err := backupfile.ConfirmedOperators(b, original.fileOf(0)); err != nil || len(set.Operators) != 2 {
			t.Errorf("node commands would use the operators %v: %v", set.Operators, err)
		}
		next := original.newCluster()
		next.adjust = func(q *operator.Restore) { q.From, q.AcceptLoss = []string{path}, true }
		_, err = next.plan()
		wantText(t, err, "operator carol was removed, and carol has the same operator key")
	})
}

func TestARestoreRefusesANewCardWithoutAScratchDevice(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		cards := map[int]nodetest.Opener{4: newCurveCard(t)}
		s := &lostSite{site: newSite(t, nodetest.Options{Plug: func(i int) nodetest.Opener { return cards[i] }})}
		s.both(s.once)
		_, err := s.loseToNewCluster().plan()
		wantText(t, err, "node-4 has no scratch device")
	})
}

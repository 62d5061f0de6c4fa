package operator_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestRestoreAfterTwoOfThreeMachinesAreLost(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.replace(2)
		lost := s.request.Lost
		s.request.Lost = lost[:1]
		_, err := s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, lost[1])
		s.request.Lost = append(lost, s.nodes[0].Name)
		_, err = s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, "responds")
		s.request.Lost, s.request.ReviewLost = nil, true
		if p := s.wantSteps("restore reshare provision provision backup"); !strings.Contains(p.Headline, lost[1]) {
			t.Errorf("the review begins with %q", p.Headline)
		}

		served := false
		s.inTurn(func(ctx context.Context, f *founder) error {
			return s.restore(ctx, f, func(_ int, detail string) {
				if f == s.people[0] && strings.HasSuffix(detail, "switching "+s.nodes[0].Name) {
					_, err := s.signAs(s.app)
					served = err == nil
				}
			})
		})
		if !served {
			t.Error("the survivor did not serve until its switch")
		}
		s.checkRestored()
		if p := s.wantSteps("restore reshare provision provision backup"); p.State != api.PlanDone {
			t.Errorf("a repeated call returns a plan that is %s", p.State)
		}
	})
}

func TestRestoreOfALargeState(t *testing.T) {
	testtier.Long(t)
	withRestore(t, func(t *testing.T, s *restoring) {
		m := s.nodes[0]
		self := clustertest.LocalOf(m.Node).CurrentKey().Fingerprint
		for range 5000 { // the audit records exceed the unit of the signed size
			must(t, m.ProposeAs(t.Context(), self, &fsm.KeyLabels{Name: "app/sign"}))
		}
		virtualtime.Sleep(5 * time.Second)
		s.replace(2)
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

func TestRestoreWithoutAUsableLog(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 0, 1)
		virtualtime.Sleep(5 * time.Second)
		s.CrashAll(s.nodes...)
		for _, m := range s.nodes {
			clustertest.LoseLog(m.Config.Memory)
			m.Start()
		}
		// The record of the backup itself is later than the backup.
		s.request.AcceptLoss = true
		s.wantSteps("restore backup")
		s.inTurn(s.restoreOnce)
		s.checkRestored()

		// The same request plans a second restore, this time from the logs, and also provisions a survivor's new device.
		s.cluster, s.request.AcceptLoss = s.fileOf(0).Cluster, false
		virtualtime.Sleep(5 * time.Second)
		s.holdAll(func(m *nodetest.Member) {
			if m == s.nodes[1] {
				m.NewDevice()
			}
		})
		s.wantSteps("restore provision backup")
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

// The restored state describes a survivor's previous device, which had the DKEK, until the survivor reports its new one.
func TestRestoreProvisionsASurvivorThatReportsItsBlankDeviceLate(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		late := s.nodes[1]
		s.holdAll(func(m *nodetest.Member) {
			if m == late {
				m.NewDevice()
			}
		})
		slowDownAtSwitch := func(_ int, detail string) {
			if strings.HasSuffix(detail, "switching "+late.Name) {
				late.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInfo, Flavour: hsmtest.Slow, Delay: 8 * time.Second})
			}
		}
		s.inTurn(func(ctx context.Context, f *founder) error { return s.restore(ctx, f, slowDownAtSwitch) })
		if late.Device.Calls(hsmtest.OpInitialise) == 0 {
			t.Fatal("the restore has finished without provisioning the blank device")
		}
		s.checkRestored()
	})
}

func TestACancelledRestoreIsNotFinishedWithoutASurvivorsBlankDevice(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		late := s.nodes[1]
		s.holdAll(func(m *nodetest.Member) {
			if m == late {
				m.NewDevice()
			}
		})
		const hang = 10 * time.Minute
		hangAtSwitch := func(_ int, detail string) {
			if strings.HasSuffix(detail, "switching "+late.Name) {
				late.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInfo, Times: -1, Flavour: hsmtest.Slow, Delay: hang})
			}
		}
		alice := s.planAndApprove(0)
		s.planAndApprove(1)
		ctx, stop := context.WithTimeout(t.Context(), time.Minute)
		defer stop()
		err := alice.FollowPlan(ctx, alice.plan, operator.PlanOptions{Progress: hangAtSwitch})
		wantText(t, err, "device of "+late.Name)
		must(t, alice.CancelPlan(t.Context(), alice.plan, "the device hangs"))
		_, err = s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, "device of "+late.Name)

		late.Device.Heal()
		virtualtime.Sleep(hang)
		s.wantSteps("provision backup")
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

func TestRestoreAfterAllMachinesAreLost(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 0, 1)
		_, err := s.as(0).Client().KeyRotate(t.Context(), api.KeyRequest{Key: "app/data"})
		must(t, err)
		// The second time shows that the escrow files remain valid, and that the plan's own backup can be restored.
		for range 2 {
			s.request.Lost = nil
			s.replace(3)
			s.wantSteps("restore reshare provision provision provision backup")
			s.inTurn(s.restoreOnce)
			s.checkRestored()
			s.cluster = s.fileOf(0).Cluster
			s.giveBackup("new.backup", 0, 1)
		}
	})
}

func TestAnApproverWithANewerBackupDoesNotJoinARestore(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 1)
		s.replace(3)
		waiting := make(chan error, 1)
		go func() { waiting <- s.restoreOnce(t.Context(), s.people[0]) }()
		virtualtime.Sleep(30 * time.Second)
		wantText(t, s.restoreOnce(t.Context(), s.people[1]), "you have evidence that the author lacks")

		stop := s.as(0)
		p, err := stop.PlanRestore(t.Context(), s.requestOf(s.people[0]))
		must(t, err)
		must(t, stop.CancelPlan(t.Context(), p, "Bob has a newer backup"))
		if err := <-waiting; !errors.Is(err, operator.ErrPlanCancelled) {
			t.Fatal(err)
		}

		content, err := os.ReadFile(filepath.Join(s.people[1].folder, "new.backup"))
		must(t, err)
		must(t, os.WriteFile(filepath.Join(s.people[0].folder, "from-bob.backup"), content, 0o600))
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

func TestRestoreIsRefusedWhileTheClusterHasALeader(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		_, err := s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, "has a leader")
	})
}

func (s *restoring) changePolicy(approvals int) {
	before, err := s.as(0).Client().PolicyShow(s.T.Context())
	must(s.T, err)
	after := before
	after.DeleteAfterSeconds = 99
	s.apply([]operator.Change{&operator.PolicyChange{Before: before, After: after, ApprovalsBefore: 2, ApprovalsAfter: approvals}})
}

func TestRestoreAdvancesAnOutdatedClusterFile(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		outdated := s.fileOf(1)
		s.changePolicy(2)
		s.giveBackup("new.backup", 0, 1)
		must(t, outdated.Write(filepath.Join(s.people[1].folder, "cluster.json")))
		s.replace(3)
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

// Alice's approval suffices for the restore, but the reshare needs Bob's escrow share too.
func TestAnOperatorWhoComesAfterTheSwitchFollowsTheRestore(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.changePolicy(1)
		s.giveBackup("new.backup", 0)
		s.operators = s.setup.People[:2]
		s.replace(3)
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

// The keys are still wrapped under the former DKEK, and only that one has an escrow.
func TestRestoreFromABackupOfAnUnfinishedRekey(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.beginRekey()
		s.giveBackup("new.backup", 0, 1)
		s.replace(3)
		s.inTurn(s.restoreOnce)
		s.checkRestoredKeys()
		_, err := s.as(0).Client().KeyRotate(t.Context(), api.KeyRequest{Key: "app/data"})
		wantTextOrHint(t, err, "rekey")
	})
}

// The survivor's shares are of the new DKEK, but the base has only blobs under the former one.
func TestRestoreRefusesFilesOfADKEKThatIsLaterThanTheBase(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.beginRekey()
		later, _ := s.nodes[0].View().ProvenSharing()
		s.replace(2)
		q := s.requestOf(s.people[0])
		q.Base = filepath.Join(s.people[0].folder, "old.backup")
		q.DKEK = &operator.DKEKSource{KCV: later.KCV.String(), At: []api.ImportPart{{Node: s.nodes[0].Name, Files: 1}}}
		_, err := s.as(0).PlanRestore(t.Context(), q)
		blocked, ok := errors.AsType[*operator.Blocked](err)
		if !ok || blocked.Guard != operator.GuardEscrow || operator.Hint(err) == "" {
			t.Fatalf("got %v, want the escrow guard with a hint", err)
		}
		wantText(t, err, later.KCV.String())
	})
}

// replaceInPlace destroys a node, and prepares a new one with its name and address.
func (s *restoring) replaceInPlace(i int) {
	old, m := s.nodes[i], s.NewMember()
	s.CrashAll(old)
	m.Name, m.Host = old.Name, old.Host
	m.Config.Name, m.Config.Listen, m.Config.Network = old.Name, old.Config.Listen, old.Config.Network
	m.Start()
	s.prepare(m, 2)
	device, err := s.Socket(m).DeviceInfo(s.T.Context(), api.DeviceQuery{})
	must(s.T, err)
	code := nodecode.Code{
		Name: m.Name, ID: m.ID(), Fingerprint: m.Fingerprint(), Address: m.Config.Listen,
		DeviceKind: device.Kind, DeviceSerial: device.Serial,
	}
	s.nodes[i], s.request.Nodes = m, append(s.request.Nodes, code.String())
}

func TestRestoreOntoTheNamesAndAddressesOfTheLostMachines(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		for i := range 2 {
			s.replaceInPlace(i)
			s.request.Lost = append(s.request.Lost, s.nodes[i].Name)
		}
		virtualtime.Sleep(15 * time.Second)
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

// The base still has the client "gone", whose removal only the honest nodes' later states show.
func TestRestoreGoesBackToABaseWithoutAStolenMember(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		base := filepath.Join(s.people[0].folder, "old.backup")
		s.request.Base, s.request.Trust = base, []string{base} // the stolen member may have signed it
		s.request.Stolen = []string{s.nodes[2].Name}
		s.holdAll(func(*nodetest.Member) {})
		s.replaceInPlace(2)
		s.wantSteps("restore provision reshare backup")
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

// rekeyAfterLastBackup replaces the DKEK, and leaves people with one backup, which predates that.
func (s *restoring) rekeyAfterLastBackup() {
	s.giveBackup("new.backup", 0, 1)
	s.change(operator.ClusterChange{Rekey: true, Escrow: s.setup.Escrow})
	for _, f := range s.people {
		backups, err := filepath.Glob(filepath.Join(f.folder, "*.backup"))
		must(s.T, err)
		for _, path := range backups {
			if filepath.Base(path) != "new.backup" {
				must(s.T, os.Remove(path))
			}
		}
	}
}

// A survivor retains its share of the DKEK that only the lost history had. That share must not prevent it from
// verifying later sharings, or it would never erase a share again.
func TestASurvivorOfALostRekeyErasesRetiredShares(t *testing.T) {
	testtier.Long(t)
	withRestore(t, func(t *testing.T, s *restoring) {
		s.rekeyAfterLastBackup()
		s.replace(2)
		survivor := s.nodes[0]
		s.CrashAll(survivor)
		clustertest.LoseLog(survivor.Config.Memory)
		must(t, node.Hold(survivor.Config))
		survivor.Start()
		s.request.AcceptLoss = true
		s.inTurn(s.restoreOnce)

		s.change(operator.ClusterChange{Rekey: true, Escrow: s.setup.Escrow})
		s.change(operator.ClusterChange{Retire: true})
		virtualtime.Sleep(5 * time.Second)
		if obstacles := survivor.View().RekeyObstacles(); obstacles != nil {
			t.Errorf("after the retirement: %v", obstacles)
		}
	})
}

// The backups predate a rekey, which only the operators' newer escrow files reveal.
func TestARestoreOntoAReplacedDKEKCallsForARekey(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.rekeyAfterLastBackup()
		s.replace(3)
		_, err := s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, "is for a newer DKEK")

		s.request.AcceptLoss = true
		s.inTurn(s.restoreOnce)
		_, err = s.as(0).Client().KeyRotate(t.Context(), api.KeyRequest{Key: "app/data"})
		wantTextOrHint(t, err, "rekey")
	})
}

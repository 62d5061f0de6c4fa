package operator_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func (s *restoring) clusterPath(person int) string {
	return filepath.Join(s.people[person].folder, "cluster.json")
}

func TestAStolenMemberThatKeepsRunningDoesNotPreventARestore(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		stolen := s.nodes[2]
		device, err := s.Socket(stolen).DeviceInfo(t.Context(), api.DeviceQuery{})
		must(t, err)
		s.replace(1)
		s.CrashAll(s.nodes[0])
		must(t, node.Hold(s.nodes[0].Config))
		s.nodes[0].Start()
		s.request.Stolen, s.request.Threshold = []string{stolen.Name}, 2
		s.inTurn(s.restoreOnce)

		d, err := s.as(0).Client().DKEKStatus(t.Context())
		must(t, err)
		if len(d.FormerDevices) != 2 {
			t.Fatalf("the former devices are %+v", d.FormerDevices)
		}
		for _, former := range d.FormerDevices {
			if (former.Lost != "") != (former.Serial == device.Serial) {
				t.Errorf("the device of %s is recorded as %+v", former.Name, former)
			}
		}
		_, err = s.signAs(s.app)
		must(t, err)
	})
}

func TestARepeatedRestoreRefusesOptionsThatItsPlanDoesNotHave(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 0, 1)
		lost, stolen, survivor := s.nodes[0], s.nodes[1], s.nodes[2]
		stolenID := stolen.ID().String()
		s.replace(2)
		s.request.Stolen = []string{stolen.Name}
		begun := s.planAndApprove(0).plan
		base := filepath.Join(s.people[0].folder, "old.backup")
		check := func(wantHint string) {
			t.Helper()
			for option, adjust := range map[string]func(*operator.Restore){
				"--stolen " + lost.Name: func(q *operator.Restore) { q.Stolen = []string{stolen.Name, lost.Name} },
				"--reinstate gone":      func(q *operator.Restore) { q.Reinstate = []string{"gone"} },
				"--base " + base:        func(q *operator.Restore) { q.Base = base },
				"--base " + lost.Name:   func(q *operator.Restore) { q.Base = lost.Name },
			} {
				q := s.requestOf(s.people[0])
				adjust(&q)
				_, err := s.as(0).PlanRestore(t.Context(), q)
				wantText(t, err, option)
				if hint := operator.Hint(err); !strings.Contains(hint, wantHint) {
					t.Errorf("with %s, the hint is %q", option, hint)
				}
			}
			for _, name := range []string{stolen.Name, stolenID} {
				q := s.requestOf(s.people[0])
				q.Stolen, q.Base = []string{name}, survivor.Name
				if p, err := s.as(0).PlanRestore(t.Context(), q); err != nil || p.ID != begun.ID {
					t.Errorf("with --stolen %s, the plan is not resumed: %v", name, err)
				}
			}
		}

		s.nodes[2].Crash() // a silent node may have switched
		check("nodectl ceremony deny " + begun.ID[:16])
		s.nodes[2].Start()
		s.prepare(s.nodes[2], 2)
		_, err := s.Socket(s.nodes[2]).DeviceInfo(t.Context(), api.DeviceQuery{}) // as nodectl node setup does
		must(t, err)
		s.inTurn(s.restoreUntil(func(done int, _ string) bool { return done > 0 }))
		check("to finish the restore")
		s.inTurn(s.restoreOnce)
		check("nodectl")
	})
}

func TestARestoreSendsNothingToAnUnacceptedMember(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.holdAll(func(*nodetest.Member) {})
		members := s.cluster.Members
		must(t, clusterfile.WriteAccepted(s.clusterPath(0), s.cluster.ID, members[1:]))
		_, err := s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, "you have not accepted "+members[0].Name)
	})
}

// The backup lists a member that was later replaced by a machine with the same name.
func TestARestoreGivesUpTwoMembersWithOneName(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 0, 1)
		s.replace(3)
		for person := range 2 {
			file := s.fileOf(person)
			members := file.Cluster.Members
			successor := members[0]
			successor.ID, successor.Fingerprint = strings.Repeat("1", 32), strings.Repeat("1", 64)
			file.Cluster.Members = append(members, successor)
			must(t, file.Write(s.clusterPath(person)))
		}
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

func TestARestoreNamesTheVersionsThatOnlyADeviceHas(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 0, 1)
		_, err := s.as(0).Client().KeyRotate(t.Context(), api.KeyRequest{Key: "app/data"})
		must(t, err)
		virtualtime.Sleep(5 * time.Second)
		s.holdAll(func(m *nodetest.Member) { clustertest.LoseLog(m.Config.Memory) })
		s.request.AcceptLoss = true
		s.inTurn(func(ctx context.Context, f *founder) error {
			isNamed := false
			op := s.connect(f, func(e operator.Event) {
				isNamed = isNamed || (e.Kind == operator.EventWarning && strings.Contains(e.Text, "app/data@2"))
			})
			defer op.Close()
			p, err := op.PlanRestore(ctx, s.requestOf(f))
			if err == nil {
				err = op.ApprovePlan(ctx, p)
			}
			if err == nil {
				err = op.FollowPlan(ctx, p, operator.PlanOptions{Folder: f.folder})
			}
			if !isNamed {
				t.Errorf("%s was not notified of the version", f.Name)
			}
			return err
		})
	})
}

func TestABackupThatIsFoundAfterTheRestoreIsNotSkipped(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 2)
		s.replace(3)
		s.inTurn(s.restoreOnce)

		found, isNamed := filepath.Join(s.people[2].folder, "new.backup"), false
		alice := s.connect(s.people[0], func(e operator.Event) {
			isNamed = isNamed || (e.Kind == operator.EventWarning && strings.Contains(e.Text, found))
		})
		defer alice.Close()
		q := s.requestOf(s.people[0])
		q.From = append(q.From, found)
		_, err := alice.PlanRestore(t.Context(), q)
		if must(t, err); !isNamed {
			t.Error("the newer backup was skipped without a warning")
		}

		// The restore has removed the file's signer, and the two histories have diverged.
		s.holdAll(func(*nodetest.Member) {})
		s.request = operator.Restore{Trust: []string{found}, Base: s.nodes[0].Name}
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

// Each operator would otherwise start a plan of their own, and wait for the other one's approval.
func TestAnApproverWhoKnowsLaterOperatorsIsToldOfTheDifference(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		outdated := s.fileOf(0)
		s.changePolicy(2)
		s.giveBackup("new.backup", 1)
		must(t, outdated.Write(s.clusterPath(0)))
		s.replace(3)
		ctx, stop := context.WithCancel(t.Context())
		waiting := make(chan error, 1)
		go func() { waiting <- s.restoreOnce(ctx, s.people[0]) }()
		virtualtime.Sleep(30 * time.Second)
		_, err := s.as(1).PlanRestore(t.Context(), s.requestOf(s.people[1]))
		stop()
		<-waiting
		wantText(t, err, "you have evidence that the author lacks")
	})
}

// beginRekey deals a new DKEK, and rewraps no key.
func (s *restoring) beginRekey() {
	s.inTurn(func(ctx context.Context, f *founder) error {
		ctx, stop := context.WithCancel(ctx)
		defer stop()
		op := s.as(slices.Index(s.people, f))
		p, err := op.PlanClusterChange(ctx, operator.ClusterChange{Rekey: true, Escrow: s.setup.Escrow})
		if err != nil {
			return err
		}
		deal := slices.IndexFunc(p.Steps, func(step operator.PlanStep) bool { return step.Kind == "deal" })
		err = errors.Join(op.ApprovePlan(ctx, p), op.FollowPlan(ctx, p, operator.PlanOptions{
			Folder: f.folder, EscrowKeys: f.keys,
			Progress: func(done int, _ string) {
				if done > deal {
					stop()
				}
			},
		}))
		if errors.Is(err, context.Canceled) {
			return nil
		}
		return err
	})
	if !s.nodes[0].View().NeedsFormer() {
		s.T.Fatal("no key needs the former DKEK")
	}
}

// After an unfinished rekey, the evidence is collected a second time, for the DKEK in the escrow.
func TestASurvivorThatFallsSilentDuringThePlanningLosesNothing(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.beginRekey()
		s.giveBackup("new.backup", 0, 1)
		_, err := s.as(0).Client().ClientRemove(t.Context(), api.ClientRemoveRequest{Client: "app"})
		must(t, err)
		virtualtime.Sleep(5 * time.Second)
		s.replace(2)

		collections := 0
		alice := s.connect(s.people[0], func(e operator.Event) {
			if e.Kind == operator.EventBusy && strings.HasPrefix(e.Text, "collecting") {
				if collections++; collections == 2 {
					s.nodes[0].Crash()
				}
			}
		})
		defer alice.Close()
		_, err = alice.PlanRestore(t.Context(), s.requestOf(s.people[0]))
		wantText(t, err, "the evidence has changed")
	})
}

// A rehearsal leaves machines whose state is of the same cluster, and seems newer than that of the original.
func TestTheMachinesOfARehearsalAreNoEvidence(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 0, 1)
		original := s.fileOf(0)
		backup, err := os.ReadFile(filepath.Join(s.people[0].folder, "new.backup"))
		must(t, err)
		s.replace(3)
		s.inTurn(s.restoreOnce)
		s.holdAll(func(*nodetest.Member) {})

		s.people[0].folder = t.TempDir()
		must(t, original.Write(s.clusterPath(0)))
		must(t, os.WriteFile(filepath.Join(s.people[0].folder, "new.backup"), backup, 0o600))
		q := s.requestOf(s.people[0])
		q.DKEK, q.Nodes = nil, q.Nodes[:1]
		_, err = s.as(0).PlanRestore(t.Context(), q)
		wantText(t, err, "no trusted state lists it")
	})
}

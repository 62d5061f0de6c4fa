package members_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func removeAt(c *nodetest.Cluster, at *nodetest.Member, q api.MemberRemoveRequest) error {
	_, err := clustertest.Dial(c, c.Operators[0], at).MemberRemove(c.T.Context(), q)
	return err
}

func wantLastCopy(t *testing.T, err error) {
	t.Helper()
	refusal, ok := errors.AsType[*api.Error](err)
	if !ok || refusal.Cause != api.CauseLastCopy || !strings.Contains(refusal.Message, "(payroll@1)") {
		t.Fatalf("want a refusal that names the last copy of payroll@1, got %v", err)
	}
}

// withLastCopy runs a test in a cluster in which only the member holder has payroll@1, in quarantine.
func withLastCopy(t *testing.T, test func(c *nodetest.Cluster, holder, other *nodetest.Member)) {
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 5)
		clustertest.AwaitDevices(c)
		clustertest.QuarantineAt(t, c, node.KeySpec{Name: "payroll", Type: hsm.AES256}, c.Members[:3]...)
		clustertest.BlankDevice(c, c.Members[0])
		virtualtime.Sleep(15 * time.Second)
		// The third member has a copy too, so the second one can go.
		clustertest.Must(t, removeAt(c, c.Members[4], api.MemberRemoveRequest{Node: c.Members[1].Name}))
		virtualtime.Sleep(15 * time.Second)
		test(c, c.Members[2], c.Members[4])
	})
}

func TestTheLastCopyOfAQuarantinedKeyIsRemovedOnlyIfThatIsAccepted(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	for _, accepting := range []api.MemberRemoveRequest{{AcceptLoss: true}, {AcceptLastCopy: true}} {
		withLastCopy(t, func(c *nodetest.Cluster, holder, other *nodetest.Member) {
			t, request := c.T.(*testing.T), api.MemberRemoveRequest{Node: holder.Name}
			wantLastCopy(t, removeAt(c, other, request))
			wantLastCopy(t, removeAt(c, holder, request))
			if err := holder.Leave(t.Context(), ""); !errors.Is(err, fsm.WrongState) {
				t.Fatalf("the member has left: %v", err)
			}
			st := clustertest.StatusOnSocket(t.Context(), other.Node)
			if len(st.Quarantine) != 1 || len(st.Quarantine[0].Nodes) != 1 {
				t.Errorf("the status has %+v", st.Quarantine)
			}
			holder.Crash()
			virtualtime.Sleep(15 * time.Second)
			wantLastCopy(t, removeAt(c, other, request)) // its device may have survived
			accepting.Node = holder.Name
			clustertest.Must(t, removeAt(c, other, accepting))
		})
	}
}

func TestAMemberCanBeRemovedOnceItsQuarantinedKeyIsAdopted(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES256} {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.Start(t, 3)
			adopter, holder := c.Members[0], c.Members[1]
			clustertest.QuarantineAt(t, c, node.KeySpec{Name: "payroll", Type: keyType}, adopter, holder)
			operator, err := clustertest.CallerOf(adopter.Node, c.Operators[0].Public().Fingerprint())
			clustertest.Must(t, err)
			_, err = clustertest.KeysOf(adopter.Node).Adopt(t.Context(), operator, clustertest.ObjectSummary(adopter.Node).Quarantined[0].Slot, "")
			clustertest.Must(t, err)
			virtualtime.Sleep(5 * time.Second)
			if len(clustertest.ObjectSummary(holder.Node).Quarantined) != 1 {
				t.Fatal("the other copy has left the quarantine")
			}
			clustertest.Must(t, removeAt(c, adopter, api.MemberRemoveRequest{Node: holder.Name}))
		})
	}
}

// A device whose DKEK the state does not have has no table of slots, so the node must list it. The restore of a backup
// from before a rekey can cause that.
func TestAKeyInADeviceWithAForeignDKEKCountsAsALastCopy(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		other := nodetest.Start(t, 1)
		clustertest.MakeKey(t, other.Leader(), "payroll")
		other.CrashAll()
		holder := c.Members[0]
		holder.Close()
		holder.Plug(func(context.Context) (hsm.Device, error) { return other.Members[0].Config.Device.Device, nil })
		holder.Start()
		virtualtime.Sleep(15 * time.Second)
		wantLastCopy(t, removeAt(c, c.Members[1], api.MemberRemoveRequest{Node: holder.Name}))
	})
}

// A stolen member chooses its report. The status and the refusal repeat it, and its removal depends on both.
func TestAFalseReportOfAQuarantineIsBoundedAndCanBeOverridden(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		stolen, other := c.Members[0], c.Members[1]
		report := safety.Quarantine{Keys: make([]safety.QuarantinedKey, 2000)}
		report.Keys[0] = safety.QuarantinedKey{Request: fsm.RequestID{1}, Label: strings.Repeat("<", 900<<10)}
		local.Handle(clustertest.LocalOf(stolen.Node), survey.MethodQuarantine,
			func(ctx context.Context, _ *fsm.Member, q survey.QuarantineRequest) (safety.Quarantine, error) {
				if q.Inspect {
					<-ctx.Done()
				}
				return report, nil
			})
		st := clustertest.StatusOnSocket(t.Context(), other.Node)
		if len(st.Quarantine) != 1 {
			t.Fatalf("the status has %d groups of quarantined keys", len(st.Quarantine))
		}
		if g := st.Quarantine[0]; len(strings.Join(g.Labels, "")) > hsm.MaxLabel || !g.More {
			t.Errorf("the report is not truncated: %.100q, and more is %v", g.Labels, g.More)
		}
		err := removeAt(c, other, api.MemberRemoveRequest{Node: stolen.Name})
		refusal, ok := errors.AsType[*api.Error](err)
		if !ok || refusal.Cause != api.CauseLastCopy || !strings.Contains(refusal.Hint, "--stolen") {
			t.Errorf("want a refusal that names the command for a stolen member, got %.300v", err)
		}
		clustertest.Must(t, removeAt(c, other, api.MemberRemoveRequest{Node: stolen.Name, AcceptLastCopy: true}))
	})
}

// On a host's log, the leader removes an absent member without any operator.
func TestAnAbsentMemberWithALastCopyIsKept(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Hosted: true})
		clustertest.AwaitDevices(c)
		view := c.Leader().View()
		row, _ := view.Member(c.Members[0].ID())
		facts := survey.ReportedFacts(clustertest.LocalOf(c.Leader().Node), view)
		keeps := func() string { return clustertest.MembersOf(c.Leader().Node).RemovalBlocker(view, facts, row) }
		if why := keeps(); why != "" {
			t.Fatalf("without a quarantined key: %s", why)
		}
		facts.Devices[0].Quarantine.Keys = []safety.QuarantinedKey{{Label: "payroll@1"}}
		if why := keeps(); !strings.Contains(why, "payroll@1") {
			t.Errorf("the member would be removed: %q", why)
		}
	})
}

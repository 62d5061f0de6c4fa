package operator_test

import (
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// quarantinePayroll leaves payroll@1 only in the quarantine of the first two members.
func (r *replacing) quarantinePayroll() {
	clustertest.QuarantineAt(r.t, r.Cluster, node.KeySpec{Name: "payroll", Type: hsm.AES256}, r.Members[:2]...)
	for who := range r.configs {
		r.configs[who].Cluster = r.OperatorConfig(who).Cluster
		must(r.t, r.configs[who].Cluster.Write(r.configs[who].Path))
	}
}

// dropSecondCopy leaves the last copy of payroll@1 with the old member.
func (r *replacing) dropSecondCopy() {
	clustertest.BlankDevice(r.Cluster, r.Members[1])
	virtualtime.Sleep(5 * time.Second)
}

func TestAPlanRemovesTheLastCopiesOfAQuarantinedKeyOnlyIfAccepted(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		r.quarantinePayroll()
		r.change = &clusterChange{Add: r.codes("d", "e"), Remove: []string{r.Members[0].Name, r.Members[1].Name}}
		r.wantRefusal(r.change, "the last copy of quarantined keys (payroll@1)")
		r.change.AcceptLoss = true
		p := r.wantPlan("join join provision provision reshare remove remove backup")
		wantWarningLine(t, p, "(payroll@1)")
		must(t, r.run(p))
		if st := clustertest.StatusOnSocket(t.Context(), r.Members[2].Node); len(st.Members) != 3 || st.Quarantine != nil {
			t.Errorf("%d members, and the quarantine has %v", len(st.Members), st.Quarantine)
		}
	})
}

func TestAPlanStopsIfItsMemberHasComeToHaveTheLastCopy(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.quarantinePayroll()
		r.prepare("d")
		p := r.wantPlan("join provision reshare remove backup")
		r.dropSecondCopy()
		r.wantStopped(r.run(p), operator.GuardDevices)
		if _, stays := r.Leader().View().Member(r.old.ID()); !stays {
			t.Error("the member was removed")
		}
	})
}

func TestAStolenNodeWithALastCopyIsRemovedWithAWarning(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.quarantinePayroll()
		r.dropSecondCopy()
		warned := false
		r.configs[0].Notify = func(e operator.Event) { warned = warned || strings.Contains(e.Text, "(payroll@1)") }
		r.request.Stolen = true
		must(t, r.as(0).RemoveStolen(t.Context(), r.request))
		if members := len(r.status().Members); members != 2 || !warned {
			t.Errorf("%d members are left, and warned is %v", members, warned)
		}
	})
}

package ceremony_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A forged operator set must not keep a node from pinning the valid set before it, since the node would
// then still trust the operators that were removed. Only the valid change is recorded for a restore.
func TestAValidOperatorSetIsPinnedBeforeAForgedOne(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Members[0]
		first := clustertest.Pinned(m.Node)
		for _, name := range []string{"second", "third"} {
			operators := []fsm.Operator{c.Operators[0].Public(), nodetest.NewOperator(name).Public()}
			proposal := fsm.Proposal{Operators: operators, Approvals: 1}
			opened, err := clustertest.CeremoniesOf(m.Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
			clustertest.Must(t, err)
			c.Approve(opened.ID, 1)
			c.Done(opened.ID)
			virtualtime.Sleep(time.Second)
		}
		view := m.View()
		for record := range view.OperatorChanges(3) {
			record.Approvals = nil
		}

		// This node receives both changes at once.
		n := localtest.New(t)
		hooks := approval.Hooks{BeforeChange: recovery.NewChangeRecorder(n).RecordSignedChanges}
		pins, err := approval.LoadPinnedOperators(n, hooks)
		clustertest.Must(t, err)
		clustertest.Must(t, pins.PinInitial(first))
		for range 2 { // the error must persist
			pins.Sync(view)
			if number, err := pins.Current().Number, pins.SyncErr(); number != 2 || err == nil {
				t.Fatalf("set %d is pinned with error %v, want set 2 and an error", number, err)
			}
		}

		content, err := n.Files().Read(recovery.SignedChangesFile)
		clustertest.Must(t, err)
		changes, err := fsm.ParseSignedChanges(content)
		clustertest.Must(t, err)
		if len(changes.Governs) != 1 {
			t.Errorf("%d operator changes are recorded, want 1", len(changes.Governs))
		}
	})
}

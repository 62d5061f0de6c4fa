package operator_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// startWithOneCurveCard starts two nodes with software devices, and node-2 with a card.
func startWithOneCurveCard(t *testing.T) *clustertest.Fixture {
	return clustertest.Start(t, 3, nodetest.Options{
		Policy:    node.Policy{Copies: 1},
		Plug:      func(i int) nodetest.Opener { return map[int]nodetest.Opener{2: newCurveCard(t)}[i] },
		Configure: func(m *nodetest.Member) { configureScratchCard(t, m, "node-2") },
	})
}

func TestAdviceForACurveDependsOnTheWrappingFormat(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		software := clustertest.DeviceOf(startWithOneCurveCard(t).Members[0].Node)
		for blobKind, want := range map[string]string{
			"":                   "create the key on a node whose device supports it: node-2",
			hsm.BlobSmartCardHSM: "import the key on a node whose device supports it: node-2",
			hsm.BlobPKCS11:       "of the kind that wrapped the key",
		} {
			wantText(t, software.CheckKeyType(hsm.ECDSABrainpoolP256r1, blobKind), want)
		}
	})
}

func TestAnOutageRefusesOnlyAPlanThatBeginsWithTheRekey(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ctx, f := t.Context(), startWithOneCurveCard(t)
		_, err := f.Members[2].CreateKey(ctx, node.KeySpec{Name: "k", Type: hsm.ECDSABrainpoolP256r1})
		must(t, err)
		op := operator.New(f.OperatorConfig(0))

		_, err = op.PlanClusterChange(ctx, operator.ClusterChange{Rekey: true})
		wantText(t, err, "the rekey is blocked")
		if hint := operator.Hint(err); !strings.Contains(hint, "again with --accept-outage") {
			t.Errorf("the hint lacks the command: %s", hint)
		}

		_, err = op.PlanClusterChange(ctx, operator.ClusterChange{Rekey: true, Threshold: 3})
		must(t, err)
		theft := operator.Replacement{Node: "node-1", Stolen: true}
		theft.Hosts.Writer, theft.Hosts.Checker = "node-0", "node-2"
		_, err = op.PlanReplacement(ctx, theft)
		must(t, err)
	})
}

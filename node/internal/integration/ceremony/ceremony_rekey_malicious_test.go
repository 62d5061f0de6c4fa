package ceremony_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A former share goes only to the hosts of an approved rewrap.
func TestWhoGetsAFormerShare(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		writer, checker, other := r.Members[0], r.Members[1], r.Members[2]
		asks := func(m *nodetest.Member, id fsm.CeremonyID, refusal string) {
			t.Helper()
			virtualtime.Sleep(time.Second)
			sealed, err := askShare(t.Context(), m.Node, checker.ID(), "share.former", id)
			if (len(sealed) > 0) != (refusal == "") || err != nil && !strings.Contains(err.Error(), refusal) {
				t.Errorf("%s gets %d bytes and %v, want %q", m.Name, len(sealed), err, refusal)
			}
		}
		rewrap, err := clustertest.CeremoniesOf(writer.Node).OpenRewrap(t.Context(), writer.ID(), checker.ID(), node.CeremonyOptions{})
		clustertest.Must(t, err)
		asks(writer, rewrap.ID, "approv")
		clustertest.PauseAt(writer, "gathered")
		r.Approve(rewrap.ID, len(r.Operators))
		asks(writer, rewrap.ID, "")
		asks(other, rewrap.ID, "recipient")

		clustertest.PauseAt(clustertest.BlankDevice(r.Cluster, other), "gathered")
		provision := clustertest.OpenProvision(t, other, node.CeremonyOptions{NewDKEK: true})
		r.Approve(provision, len(r.Operators))
		asks(other, provision, "only a rewrap")
	})
}

func hasFirstShare(m *nodetest.Member) bool {
	return slices.Contains(clustertest.FileNames(m.Config.Memory, "shares/"), clustertest.ShareFileName(1, 1))
}

// A leader gives the others a state with a reshare whose plan retires the former DKEK, though its request does not say so.
func TestNoRetireThatOperatorsDidNotSee(t *testing.T) {
	testtier.Long(t)
	clustertest.SkipUnderRace(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
		liar := r.Leader()
		id := clustertest.OpenReshare(t, liar, node.CeremonyOptions{})
		virtualtime.Sleep(time.Second)
		genuine, _ := liar.View().Ceremony(id)
		o, err := fsm.ParseCeremonyRequest(genuine.Open)
		clustertest.Must(t, err)
		o.Plan.Former.Retired = true
		forged, err := fsm.SignCeremonyRequest(clustertest.NodeSigner(liar.Node), o)
		clustertest.Must(t, err)
		for _, m := range r.Members {
			row, _ := m.View().Ceremony(id)
			row.Open, row.Signature, row.Hash = forged.Open, forged.Signature, fsm.HashCeremonyRequest(forged.Open)
			sharing, _ := m.View().Sharing(o.Plan.Epoch, o.Plan.Attempt)
			sharing.Plan.Former = o.Plan.Former
		}
		r.Approve(id, len(r.Operators))
		virtualtime.Sleep(time.Minute)
		if sharing, _ := liar.View().Sharing(o.Plan.Epoch, o.Plan.Attempt); sharing.Status != fsm.SharingDealing {
			t.Errorf("the sharing is %s", sharing.Status)
		}
		for _, m := range r.Members {
			if !hasFirstShare(m) {
				t.Errorf("%s has erased its former share", m.Name)
			}
		}
	})
}

// Whatever the state says, a holder keeps its former share unless it has checked the retire itself. No other rekey begins until then.
func TestAHolderThatHasNotCheckedTheRetire(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRetire)
		m := r.Members[2]
		pause := clustertest.PauseAt(r.Members[0], "gathered")
		id := clustertest.OpenRekeyStep(r.Cluster)
		pause.RunAndResume(r.Cluster, func() {
			r.Eventually("it has checked", func() bool { return clustertest.ReadFile(m.Config.Memory, "retired") != nil })
			clustertest.RemoveFile(m.Config.Memory, "retired")
		})
		r.Done(id)
		virtualtime.Sleep(time.Minute)
		if _, err := clustertest.CeremoniesOf(m.Node).OpenRekey(t.Context(), node.CeremonyOptions{}); !hasFirstShare(m) || err == nil ||
			!strings.Contains(hints.Explain(err), "retire again") {
			t.Fatalf("its shares: %v; another rekey: %v", clustertest.FileNames(m.Config.Memory, "shares/"), err)
		}
		again, err := clustertest.CeremoniesOf(m.Node).OpenRetire(t.Context(), r.first, node.CeremonyOptions{})
		clustertest.Must(t, err)
		r.Approve(again.ID, len(r.Operators))
		r.Eventually("it erases the share", func() bool { return !hasFirstShare(m) })
	})
}

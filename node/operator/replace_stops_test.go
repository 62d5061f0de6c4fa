package operator_test

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

const theftWithoutSpare = "remove reshare deal rewrap refill refill drop backup"

func (r *replacing) steal() {
	r.lose(r.old)
	r.request.Stolen = true
}

// addPinned adds a member that the second operator knows too.
func (r *replacing) addPinned() *nodetest.Member {
	m := r.Add()
	virtualtime.Sleep(5 * time.Second)
	_, err := r.as(1).Plans(r.t.Context())
	must(r.t, err)
	return m
}

func (r *replacing) exportShares() {
	holders := r.Members[1:3]
	options := node.CeremonyOptions{Holders: []dkek.NodeID{holders[0].ID(), holders[1].ID()}}
	id := clustertest.OpenExport(r.t, r.Leader(), options)
	r.Approve(id, len(r.Operators))
	for _, m := range holders {
		clustertest.ExportShare(r.Cluster, m)
		clustertest.ConfirmWritten(r.Cluster, m, id)
	}
	r.Done(id)
}

func (r *replacing) reshareAmong(holders ...*nodetest.Member) {
	var options node.CeremonyOptions
	for _, m := range holders {
		options.Holders = append(options.Holders, m.ID())
	}
	id := clustertest.OpenReshare(r.t, r.Leader(), options)
	r.Approve(id, 2)
	r.Done(id)
	virtualtime.Sleep(5 * time.Second)
}

func (r *replacing) provision(m *nodetest.Member) {
	c, err := clustertest.CeremoniesOf(r.Leader().Node).OpenProvision(r.t.Context(), node.CeremonyOptions{Node: m.ID()})
	must(r.t, err)
	r.Approve(c.ID, 2)
	r.Done(c.ID)
	virtualtime.Sleep(5 * time.Second)
}

// wantStoppedBeforeRekey checks that the stolen share is worthless, and that keys can still be made.
func (r *replacing) wantStoppedBeforeRekey(p *operator.Plan, guard operator.Guard) {
	r.t.Helper()
	r.wantStopped(r.run(p), guard)
	if now := r.status().DKEK; now.Rekey != nil || now.Epoch < 2 {
		r.t.Fatalf("epoch %d, rekey %+v", now.Epoch, now.Rekey)
	}
	clustertest.MakeKey(r.t, r.Leader(), "meanwhile")
}

func TestATheftNeedsAnEscrowInPlaceOfShareFiles(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.exportShares()
		r.steal()
		_, err := r.plan()
		r.wantStopped(err, operator.GuardEscrow)
		r.escrowFor("carol", "dave")
		r.finish("remove reshare deal rewrap escrow backup refill refill drop backup")
	})
}

func TestATheftStopsWhileOnlyTheFormerDKEKHasFiles(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.steal()
		p := r.wantPlan(theftWithoutSpare)
		r.exportShares() // which the draft could not know
		r.wantStoppedBeforeRekey(p, operator.GuardEscrow)

		_, err := r.as(0).Backup(t.Context(), filepath.Join(r.folder(0), "before-rekey-"+r.status().DKEK.KCV+".backup"))
		must(t, err)
		byHand, err := clustertest.CeremoniesOf(r.Leader().Node).OpenRekey(t.Context(), node.CeremonyOptions{})
		must(t, err)
		r.Approve(byHand.ID, 2)
		r.Done(byHand.ID)
		virtualtime.Sleep(5 * time.Second)
		r.wantStopped(r.run(p), operator.GuardEscrow)
		r.escrowFor("carol", "dave")
		r.finish("remove escrow backup refill refill drop backup")
	})
}

func TestATheftBeginsNoRekeyThatADeviceWouldStop(t *testing.T) {
	clustertest.NeedsOwnRaft(t) // the hosts would have no majority
	withReplacement(t, func(t *testing.T, r *replacing) {
		away := r.addPinned()
		r.provision(away)
		r.steal()
		p := r.wantPlan("remove reshare deal rewrap refill refill refill drop backup")
		r.lose(away)
		r.wantStoppedBeforeRekey(p, operator.GuardDevices)
		away.Start()
		virtualtime.Sleep(15 * time.Second)
		must(t, r.run(p))
	})
}

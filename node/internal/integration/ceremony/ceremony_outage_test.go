package ceremony_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// startWithCards starts a cluster whose devices are all erased by a refill.
func startWithCards(t *testing.T, n int) *rekeying {
	r := startRekeying(t, n, nodetest.Options{})
	r.makeHardware(r.Members...)
	r.keysWork()
	return r
}

// pull makes the devices of members fail, and waits until the cluster knows.
func (r *rekeying) pull(members ...*nodetest.Member) {
	for _, m := range members {
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Err: hsm.ErrGone}})
		r.Eventually("the device of "+m.Name+" is gone", func() bool {
			clustertest.DeviceOf(m.Node).RequestProbe()
			row, _ := r.Leader().View().Member(m.ID())
			return row.Device.State == "gone"
		})
	}
}

func (r *rekeying) check() ceremony.RekeyCheck {
	check, err := clustertest.CeremoniesOf(r.Members[0].Node).CheckRekey(r.t.Context(), r.Members[0].ID(), r.Members[len(r.Members)-1].ID())
	clustertest.Must(r.t, err)
	return check
}

func TestTheLastWorkingCardIsRefilledOnlyIfThatIsAccepted(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 3)
		m, accepted := r.Members[0], node.CeremonyOptions{AcceptOutage: true}
		r.pull(r.Members[1:]...)
		needsAcceptance := func(open func(context.Context, node.CeremonyOptions) (*node.CeremonyInfo, error)) {
			t.Helper()
			check := r.check()
			if len(check.Outages) != 1 || !slices.Contains(check.Obstacles, check.Outages[0]) {
				t.Fatalf("the check finds %+v", check)
			}
			_, err := open(t.Context(), node.CeremonyOptions{})
			wantText(t, fmt.Sprint(err), check.Outages[0], "node-2 is gone")
			opened, err := open(t.Context(), accepted)
			clustertest.Must(t, err)
			wantText(t, fmt.Sprint(opened.Warnings), "no other device could serve 2 key versions")
			r.Approve(opened.ID, 1)
			r.Done(opened.ID)
		}
		needsAcceptance(clustertest.CeremoniesOf(m.Node).OpenRekey)
		if check := r.check(); check.Obstacles != nil {
			t.Errorf("the rewrap is delayed: %q", check.Obstacles)
		}
		clustertest.RekeyStep(r.Cluster)
		needsAcceptance(clustertest.CeremoniesOf(m.Node).OpenProvision)
		r.Eventually("the keys are back", func() bool { return r.use(m.Node) == nil })
	})
}

func TestASignedFieldAcceptsAnOutage(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 2)
		r.pull(r.Members[1])
		m := r.Members[0]
		finish := func(opened api.Ceremony, err error) {
			t.Helper()
			clustertest.Must(t, err)
			open, err := fsm.ParseCeremonyRequest(opened.Open)
			clustertest.Must(t, err)
			r.Approve(open.Ceremony, 1)
			r.Done(open.Ceremony)
		}
		alice := clustertest.Dial(r.Cluster, r.Operators[0], m)
		finish(alice.DKEKRekey(t.Context(), api.RekeyRequest{Step: api.RekeyDeal, AcceptOutage: true}))
		_, err := alice.DKEKRekey(t.Context(), api.RekeyRequest{Step: api.RekeyRewrap, AcceptOutage: true})
		wantText(t, fmt.Sprint(err), `only for the step "deal"`)
		clustertest.RekeyStep(r.Cluster)
		finish(alice.DeviceReplace(t.Context(), api.ReplaceRequest{Node: m.Name, AcceptOutage: true}))
	})
}

// The other card fails after the refill was opened. The refill waits, and goes on when that card is back.
func TestARefillChecksAgainBeforeItErases(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 2)
		m, other := r.Members[0], r.Members[1]
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		pause := clustertest.PauseAt(m, "gathered")
		id := clustertest.OpenRekeyStep(r.Cluster)
		pause.RunAndResume(r.Cluster, func() { r.pull(other) })
		virtualtime.Sleep(5 * time.Second)
		if clustertest.DeviceKCV(t, m) != r.first {
			t.Fatal("the last working card was erased")
		}
		other.Device.Heal()
		r.Done(id)
	})
}

// The request of a refill is signed, so one that waits cannot accept the outage afterwards.
func TestAWaitingRefillSaysHowToAcceptTheOutage(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 2)
		m := r.Members[0]
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		id := clustertest.OpenProvision(t, m, node.CeremonyOptions{})
		r.pull(r.Members[1])
		r.Approve(id, 1)
		virtualtime.Sleep(15 * time.Second)
		_, said := clustertest.StatusOn(r.Cluster, m, api.TopicCeremony)
		wantText(t, said, "--accept-outage", "nodectl ceremony deny "+id.String())
		clustertest.Deny(t, r.Cluster, id)
		id = clustertest.OpenProvision(t, m, node.CeremonyOptions{AcceptOutage: true})
		r.Approve(id, 1)
		r.Done(id)
	})
}

func TestTwoCardsAreNotErasedAtOnce(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 2)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		second := clustertest.OpenProvision(t, r.Members[1], node.CeremonyOptions{})
		pause := clustertest.PauseAt(r.Members[0], "gathered")
		first := clustertest.OpenRekeyStep(r.Cluster)
		pause.RunAndResume(r.Cluster, func() {
			r.Approve(second, 1)
			if virtualtime.Sleep(5 * time.Second); clustertest.DeviceKCV(t, r.Members[1]) != r.first {
				t.Error("a card was erased while the refill of the other one ran")
			}
		})
		r.Done(first)
		r.Done(second)
		r.keysWork()
	})
}

func TestTheLastCardCanBeWipedInARekey(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 2)
		m := r.Members[0]
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		r.pull(r.Members[1])
		order := clustertest.DeviceStatement(t, m, fsm.ActWipe)
		order.DeviceKind = "smartcard-hsm"
		wipe := clustertest.WipeRequest(t, r.Operators[0], m)
		wipe.OperatorWord = clustertest.SignStatement(t, r.Operators[0], order)
		clustertest.Call(r.Cluster, m, api.DeviceWipe, wipe, nil)
		virtualtime.Sleep(5 * time.Second)
		id := clustertest.OpenProvision(t, m, node.CeremonyOptions{})
		r.Approve(id, 1)
		r.Done(id)
		r.Eventually("the keys are back", func() bool { return r.use(m.Node) == nil })
	})
}

// After a restore, the state has the device that a member had at the time of the backup.
func TestARekeyIsCheckedAgainstThePresentDevices(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		m := r.Members[2]
		row, _ := m.View().Member(m.ID())
		former := *row.Device
		former.Kind = "pkcs11"
		_, err := clustertest.LocalOf(m.Node).ProposeAsSelf(t.Context(), &fsm.MemberReport{Node: m.ID(), ReadsTo: row.ReadsTo, Device: &former})
		clustertest.Must(t, err)
		if obstacles := r.check().Obstacles; obstacles != nil {
			t.Error(obstacles)
		}
	})
}

type withoutAES struct{ hsm.Device }

func (d withoutAES) Capabilities() hsm.Capabilities {
	can := d.Device.Capabilities()
	can.Types = []hsm.KeyType{hsm.ECDSAP256}
	return can
}

// The only device that can hold a key has got the new DKEK before the rewrap.
func TestAUseSaysThatItWaitsForTheRekey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 2, nodetest.Options{})
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRewrap)
		for i, m := range r.Members {
			m.Close()
			if m.NewDevice(); i == 0 {
				m.Config.Device.Device = withoutAES{m.Device}
			}
			m.Start()
			r.Leader()
			id := clustertest.OpenProvision(t, m, node.CeremonyOptions{NewDKEK: i == 1})
			r.Approve(id, len(r.Operators))
			r.Done(id)
		}
		virtualtime.Sleep(time.Minute)
		key, err := r.Members[0].Key(t.Context(), "aes")
		clustertest.Must(t, err)
		if _, err := r.Members[0].Encrypt(t.Context(), key.Name(), []byte("text"), nil); !errors.Is(err, node.ErrRekey) || !errors.Is(err, node.ErrNotHere) {
			t.Error(err)
		}
	})
}

package simulation_test

import (
	"context"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// A card is a software device that nodes take for hardware, so that a refill erases it.
type card struct{ *hsmtest.Faulty }

func (c card) Info(ctx context.Context) (hsm.Info, error) {
	return clustertest.AsHardware{Device: c.Faulty}.Info(ctx)
}

func (card) Close() error { return nil }

// useCards makes a card of the member's device, and gives it a scratch card, from its next start on.
func (m *member) useCards() {
	m.Config.Device.Device = card{m.Device}
	scratch := m.Config.Device
	scratch.Device = card{hsmtest.Fault(soft.NewMemory(soft.Options{}))}
	m.Config.OpenScratch = func(context.Context) (hsm.Token, error) { return scratch, nil }
}

// rewrapRequest names the hosts of a rewrap if no member has a software device.
func (w *world) rewrapRequest() api.RekeyRequest {
	request := api.RekeyRequest{Step: api.RekeyRewrap}
	if w.cards && len(w.members) > 1 {
		request.Writer, request.Checker = w.members[0].Name, w.members[1].Name
	}
	return request
}

// hasOneCard reports whether no refill is possible without an outage. rekey.md: "If there is none, as in a cluster of
// one node, accept the outage in each run".
func (w *world) hasOneCard() bool { return w.cards && len(w.members) == 1 || w.hasSingleDevice(nil) }

// freeCards deletes what cards have kept aside since a restore. devices.md: "The device cannot be wiped or
// provisioned until an operator has adopted or deleted each".
func (w *world) freeCards() {
	if w.cards && w.restored {
		clear(w.aside)
		w.deleteAside()
	}
}

// hurryRekey takes steps of a rekey, and repairs nothing in between.
func (w *world) hurryRekey() {
	for range 1 + w.rand.IntN(3) {
		w.rekeyStep()
		time.Sleep(2 * time.Second)
	}
}

// pullDevices takes devices out of their readers until repair.
func (w *world) pullDevices() {
	working := those(w.running(), func(m *member) bool { return !m.pulled })
	pulled := some(w, working)
	if w.oneIn(2) && len(working) > 1 {
		pulled = shuffled(w, working)[1:]
	}
	outage := w.outage
	w.fault("the devices of %v are pulled", pulled)
	w.outage = outage // repair-device.md: the node "keeps its vote and its share"
	w.lackedScratch = !w.cards || w.mixed
	for _, m := range pulled {
		m.pullDevice()
	}
	time.Sleep(2 * time.Second)
	w.noteLastCard()
}

func (m *member) pullDevice() {
	m.pulled = true
	m.Device.Plan(hsmtest.Plan{Times: -1, Op: hsmtest.OpClose, Flavour: hsmtest.Slow}) // it can still be closed
	m.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Err: hsm.ErrGone}})
	clustertest.DeviceOf(m.Node).RequestProbe()
}

// plugDevices puts the pulled devices back, and waits until the cluster knows. All members must run.
func (w *world) plugDevices() {
	w.watchLastCard()
	w.lastCard = nil
	for _, m := range those(w.members, func(m *member) bool { return m.pulled }) {
		m.Device.Heal()
		clustertest.DeviceOf(m.Node).RequestProbe()
		allEnds.eventually(func() string {
			if w.reportedGone(m) {
				return "the device of " + m.Name + " is still gone"
			}
			return ""
		})
		m.pulled = false
	}
}

func (w *world) reportedGone(m *member) bool {
	row, ok := m.rowIn(w.newestView())
	return ok && row.Device != nil && row.Device.State == "gone"
}

// lastCard is the only card that is not pulled, as it was when the cluster had learned that.
type lastCard struct {
	of       *member
	device   hsm.Device
	kcv      hsm.KCV
	versions []*version
}

func (w *world) noteLastCard() {
	left := those(w.members, func(m *member) bool { return !m.pulled || !w.reportedGone(m) })
	if !w.cards || len(left) != 1 || left[0].blank || !left[0].runs() || left[0].has.device.kind == soft.Kind {
		return
	}
	m, device, view := left[0], left[0].Device.Unwrapped(), w.newestView()
	if status, err := device.DKEK(w.ctx()); err == nil {
		w.lastCard = &lastCard{m, device, status.KCV, those(w.inState(api.VersionEnabled), func(v *version) bool {
			key, ok := view.Key(v.name)
			return ok && slices.Contains(view.Coverage(key.ID, uint64(v.number)), m.ID())
		})}
	}
}

// watchLastCard checks rekey.md: "Nobody can use a key while the only card or token that serves it is erased and
// provisioned, so the nodes refuse such a rekey".
func (w *world) watchLastCard() {
	if w.lastCard == nil {
		return
	}
	status, err := w.lastCard.device.DKEK(w.ctx())
	for _, v := range w.lastCard.versions {
		noSilentLoss.require(v.state != api.VersionEnabled || err != nil || status.KCV == w.lastCard.kcv,
			"the card of %v was erased while no other one could serve %v", w.lastCard.of, v)
	}
}

// requireOtherCards follows the opening of a rekey. rekey.md: the nodes refuse a rekey that would need
// the refill of the last card.
func (w *world) requireOtherCards() {
	if w.lastCard == nil || w.lastCard.of.pulled || w.outage {
		return
	}
	for _, v := range w.lastCard.versions {
		noSilentLoss.require(v.state != api.VersionEnabled,
			"a rekey begins that erases the card of %v while no other one could serve %v", w.lastCard.of, v)
	}
}

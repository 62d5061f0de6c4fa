package simulation_test

import (
	"bytes"
	"cmp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func rekeyActions() []action {
	return []action{
		{"take steps of a rekey", 3, func(w *world) {
			for range w.rand.IntN(6) {
				w.rekeyStep()
				w.settle()
			}
			w.rekeyStep() // this one meets the next steps of the run
		}},
		{"take one step of a rekey", 3, (*world).rekeyStep},
	}
}

// rekey returns the state of the rekey, as a user sees it.
func (w *world) rekey() (api.DKEK, api.Rekey) {
	var d api.DKEK
	w.ask(w.operator(), api.DKEKStatus, nil, &d)
	return d, *cmp.Or(d.Rekey, &api.Rekey{Step: api.RekeyDone})
}

// rekeyStep begins the step that is due by its route, and so without the guards of a plan.
func (w *world) rekeyStep() {
	switch _, r := w.rekey(); r.Step {
	case api.RekeyDone, api.RekeyDeal:
		w.begin("rekey", api.DKEKRekey, api.RekeyRequest{Step: api.RekeyDeal})
	case api.RekeyRewrap:
		w.begin("rewrap", api.DKEKRekey, w.rewrapRequest())
	case api.RekeyRefill:
		name := pick(w, r.NotRefilled)
		// A node that has just started may answer from an old state, with a member that was removed since.
		need(!w.faulty || slices.ContainsFunc(w.members, func(m *member) bool { return m.Name == name }))
		w.begin("refill of "+name, api.DeviceReplace, api.ReplaceRequest{Node: name})
	case api.RekeyRetire:
		w.checkNothingFormer()
		w.begin("retire", api.DKEKReshare, api.ReshareRequest{Retire: r.FormerKCV})
	}
}

func hasExpiredReshare(view *fsm.View) bool {
	return slices.ContainsFunc(slices.Collect(view.CeremoniesExceptKeyUses()), func(c *fsm.Ceremony) bool {
		return c.Kind == fsm.CeremonyReshare && c.Outcome == fsm.OutcomeExpired
	})
}

// awaitsProof reports whether a new DKEK is dealt, and not in force yet.
func awaitsProof(view *fsm.View) bool {
	proven, ok := view.ProvenSharing()
	return ok && slices.ContainsFunc(slices.Collect(view.Sharings()), func(s *fsm.SharingRow) bool {
		return s.Plan.IsRekey() && s.Plan.Epoch > proven.Plan.Epoch
	})
}

// checkNothingFormer checks that a new backup has no key under another DKEK than the one in force.
func (w *world) checkNothingFormer() {
	view := w.fetchBackup(w.operator()).state()
	proven, _ := view.ProvenSharing()
	for v := range view.AllVersions(fsm.VersionRef{}) {
		formerEnds.require(!w.settled || w.recovered || v.Former == nil && (!v.State.Live() || bytes.HasPrefix(v.Material.Blob, proven.KCV[:])),
			"%+v is in a new backup", v.Ref())
	}
}

// makesNoKeys reports whether a rekey is at a step in which keys may not be made.
func makesNoKeys(r api.Rekey) bool { return r.Step == api.RekeyRewrap || r.Step == api.RekeyRefill }

// refillAll settles the cluster, and goes on with a rekey until every device has the DKEK in force.
func (w *world) refillAll() {
	for round := 0; ; round++ {
		w.settle()
		_, r := w.rekey()
		if !makesNoKeys(r) {
			return
		}
		allEnds.require(round < 20, "the rekey stays at %+v", r)
		w.goOnWithRekey(r)
	}
}

// goOnWithRekey carries out the rewrap, or the next refills.
func (w *world) goOnWithRekey(r api.Rekey) {
	w.say("  the rekey goes on: %s", r.Step)
	w.addScratchDevices()
	if r.Step == api.RekeyRefill && w.hosted && w.hasOneCard() { // a host accepts no outage, and its refusal advises this
		w.join()
	}
	resumable.eventually(func() string {
		_, now := w.rekey()
		if now.Step != r.Step || len(now.NotRefilled) < len(r.NotRefilled) {
			return ""
		}
		w.denyLeftovers()
		if r.Step == api.RekeyRefill {
			w.makeDueEscrow(now)
			w.freeCards()
			return w.refillAny(now.NotRefilled)
		}
		request := w.rewrapRequest()
		if running := w.running(); request.Writer != "" && len(running) > 1 { // "cannot rewrap keys: specify another member"
			request.Writer, request.Checker = running[0].Name, running[1].Name
		}
		return "the rewrap is due: " + w.carryOut(api.DKEKRekey, request)
	})
}

// makeDueEscrow creates the escrow of the new DKEK, if the nodes would erase no card without it.
func (w *world) makeDueEscrow(r api.Rekey) {
	if w.cards && r.EscrowDue {
		w.denyLeftovers()
		w.makeEscrow()
	}
}

// refillAny refills the first of these members for which that succeeds. It returns what has happened.
func (w *world) refillAny(names []string) (story string) {
	for _, name := range names {
		request := api.ReplaceRequest{Node: name}
		request.AcceptOutage, request.NotLost = w.hasOneCard(), w.notLost()
		failure := w.carryOut(api.DeviceReplace, request)
		if failure == "" {
			return "the refill of " + name + " is not reported"
		}
		story += "; " + failure
	}
	return "a refill is due" + story
}

// refillAfterRestore gives the new DKEK to a device that was filled while a restore had made the rewrap due again. It got the
// former DKEK, and keys that were made since the restore are under the new one.
func (w *world) refillAfterRestore(m *member) {
	if _, r := w.rekey(); w.restored && r.Step == api.RekeyRewrap {
		w.goOnWithRekey(r)
		allEnds.eventually(func() string {
			_, now := w.rekey()
			if !slices.Contains(now.NotRefilled, m.Name) {
				return ""
			}
			w.makeDueEscrow(now)
			w.freeCards()
			request := api.ReplaceRequest{Node: m.Name}
			request.AcceptOutage, request.NotLost = w.hasOneCard(), w.notLost()
			return w.carryOut(api.DeviceReplace, request)
		})
	}
}

// rekeyRuns reports whether an approved ceremony may be about to change the DKEK, or the step of its rekey.
func rekeyRuns(status api.Status) bool {
	r := status.DKEK.Rekey
	return r != nil && (r.Step == api.RekeyDrop || slices.ContainsFunc(status.Ceremonies, func(c api.Ceremony) bool {
		return c.State == api.CeremonyApproved && (slices.Contains(r.Ceremonies, c.ID) || c.Kind == "drill")
	}))
}

// waitsForRekey reports whether a request was refused until a rekey has gone on. That may happen only to one that makes a key, or
// if a device lacks a key which it would otherwise load: after a restore, while others are away, or for a new key that has since got a rule.
func (w *world) waitsForRekey(route string, err error) bool {
	if !strings.Contains(err.Error(), "the DKEK is being replaced") {
		return false
	}
	// rekey.md: "That is not possible for a key that has an approval policy or names its clients"
	bound := len(w.rules) > 0 ||
		slices.ContainsFunc(w.keyNames(), func(k string) bool { return w.settings[k].named != nil })
	makes := route == api.KeyCreate || route == api.KeyRotate
	rights.require(makes || w.restored || w.faulty || bound || w.lostNewDKEK(), "%s: %v", route, err)
	return true
}

// lostNewDKEK reports whether a key was made under the new DKEK before the rewrap, and every device with that DKEK
// that could hold it is gone since. Their replacements get the former DKEK.
func (w *world) lostNewDKEK() bool {
	view := w.newestView()
	proven, _ := view.ProvenSharing()
	return view.RewrapDue() && slices.ContainsFunc(liveVersions(view), func(v storedVersion) bool {
		return bytes.HasPrefix(v.Material.Blob, proven.KCV[:]) && !slices.ContainsFunc(w.eligible(v), func(m *member) bool {
			row, ok := m.rowIn(view)
			return ok && row.Device != nil && row.Device.KCV == proven.KCV
		})
	})
}

// restorable returns a test for the backups whose DKEK can still be put together. Call it in a settled cluster.
func (w *world) restorable() func(*backup) bool {
	d, r := w.rekey()
	return func(b *backup) bool {
		view := b.state()
		needs, _ := view.ProvenSharing()
		if view.RewrapDue() {
			needs, _ = view.FormerSharing()
		}
		return needs.KCV.String() == d.KCV || needs.KCV.String() == r.FormerKCV && r.FormerThreshold > 0 && len(r.FormerHolders) >= r.FormerThreshold
	}
}

// Few seeds refill cards by their route after an escrow.
func TestCardsAreRefilledOnceTheNewDKEKHasAnEscrow(t *testing.T) {
	testtier.Long(t)
	escrows := 0
	withEscrow := func(w *world) {
		w.makeEscrow()
		for range 3 { // the deal, the rewrap, and a refill that is refused
			w.rekeyStep()
			w.settle()
		}
	}
	refill := func(w *world) {
		w.refillAll()
		escrows = len(w.dkekCopies)
	}
	steps := []step{{action: action{do: withEscrow}}, {action: action{do: refill}}}
	s := script{seed: 1, setup: setup{version: fsm.CommandVersion, cards: true}, steps: steps}
	if o := s.run(t); o.failure != nil || escrows != 2 {
		t.Errorf("%d escrows:\n%s", escrows, o.transcript())
	}
}

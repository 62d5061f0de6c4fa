package simulation_test

import (
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// hardwareActions put shares and devices at risk, whatever else has failed.
func hardwareActions() []action {
	return []action{
		{"damage shares", 2, (*world).damageShares},
		{"pull devices", 2, (*world).pullDevices},
		{"remove a member", 1, (*world).removeMember},
		{"join", 1, (*world).join},
		{"hurry a rekey", 3, (*world).hurryRekey},
	}
}

// settingActions make keys depend on people, devices and versions, and take those away.
func settingActions() []action {
	return []action{
		{"change a key's clients or copies", 2, (*world).changeSettings},
		{"set a schedule", 1, (*world).setSchedule},
		{"delete the newest version", 1, func(w *world) {
			w.delete(w.user(), pick(w, those(w.inState(api.VersionEnabled), func(v *version) bool {
				return v == w.newest(v.name) && v.number > 1
			})))
		}},
		{"remove an operator", 1, (*world).removeOperator},
	}
}

// some returns at least one of the choices. Often it is just one.
func some[T any](w *world, choices []T) []T {
	need(len(choices) > 0)
	count := 1 + w.rand.IntN(len(choices))
	if w.oneIn(3) {
		count = 1
	}
	return shuffled(w, choices)[:count]
}

// requireWarning waits until the status of a cluster without faults warns of a topic.
func (w *world) requireWarning(topic api.Topic, of string) {
	c := w.operator()
	statusHolds.eventually(func() string {
		if !slices.Contains(w.status(c).Topics, topic) {
			return "the status does not warn that " + of
		}
		return ""
	})
}

var otherCeremony = regexp.MustCompile(`nodectl ceremony deny (\w+)`)

// sharesReplaced ends the detail of a ceremony that a reshare has made void.
const sharesReplaced = "came into force: open it again"

var voidCeremony = regexp.MustCompile(`ceremony (\w+) (?:is closed|ended): void`)

// voidedByReshare reports whether an error is about this case of rekey.md: "a ceremony is void because a reshare has
// replaced its shares".
func (w *world) voidedByReshare(err error) bool {
	id := voidCeremony.FindStringSubmatch(err.Error())
	return id != nil && strings.HasSuffix(w.ceremony(id[1]).Detail, sharesReplaced)
}

// requireDue checks that the model has the cause which the refusal of a ceremony about the DKEK names.
// view is the newest state from before the request.
func (w *world) requireDue(refusal *api.Error, view *fsm.View, asked time.Time) {
	if id := otherCeremony.FindStringSubmatch(refusal.Hint); id != nil {
		other := w.ceremony(id[1])
		refusalsDue.require(other.EndedAt == nil || other.EndedAt.After(asked.Add(-time.Second)),
			"that ceremony has ended: %v", refusal)
		return
	}
	if w.voidedByReshare(refusal) {
		return
	}
	spare, complete := w.spareShares(view, nil)
	pulled := slices.ContainsFunc(w.members, func(m *member) bool { return m.pulled })
	_, rekeying := view.FormerSharing()
	// A ceremony of an earlier step may end at any moment, and a node that was cut off may have shown an old step.
	moving := w.outage || slices.ContainsFunc(slices.Collect(view.CeremoniesExceptKeyUses()), func(c *fsm.Ceremony) bool {
		return c.Approved != 0 && (c.Outcome == fsm.OutcomeOpen || c.ClosedAt > asked.Add(-time.Second).UnixMilli())
	})
	stagedLacksHolder := func(s *fsm.SharingRow) bool {
		return s.Status == fsm.SharingStaged && (w.outage || len(w.goodHolders(view, s.Plan)) < len(s.Plan.Holders))
	}
	for _, cause := range []struct {
		named string
		holds bool
	}{
		// repair-shares.md: "fewer holders than the threshold have their share. Devices keep working, but no blank one
		// can be provisioned."
		{"available to supply a DKEK share|too few share holders|too few shares of the former|can no longer reconstruct",
			w.outage || spare < 0},
		{"but the threshold is|too few of its share holders", w.outage || spare < 0},
		{"with none to spare", hasRaisedThreshold(view)},
		// rekey.md, if "too few former shares are left before step 2 has ended": "the keys live only in the devices".
		{"the keys cannot be rewrapped", w.outage || view.RewrapDue() && spare < 0},
		// The obstacles in rekey.md: "a holder does not answer with a readable share", "only one working card or
		// token could serve a key", "a card or token [...] has quarantined objects", "the previous rekey's former DKEK
		// is not retired".
		{"does not respond or cannot read its DKEK share", w.outage || !complete},
		{"no other device could serve", w.cards && (w.outage || pulled || moving || w.hasOneCard() || w.restored)},
		// rekey.md: "a node erases no card or token until the new DKEK has an escrow".
		{"until the new DKEK has an escrow", w.cards && (rekeying || moving) && len(w.dkekCopies) > 0},
		{"aside|quarantine", w.cards && w.restored},
		{"is recorded as lost", len(w.withLostDevices()) > 0},
		{"is not retired yet|has not yet erased its share|keeps its DKEK until the keys are rewrapped", moving},
		// rekey.md: "Holders without a scratch device need a drill". One whose software device is pulled has none.
		{"new DKEK .* not yet verified", w.lackedScratch && (moving || awaitsProof(view))},
		// rekey.md, if "step 1 expired after the holders had stored their new shares".
		{"new DKEK .* not yet verified", awaitsProof(view) && w.newestState() != nil && hasExpiredReshare(w.newestState())},
		{"requires all holders", slices.ContainsFunc(slices.Collect(view.Sharings()), stagedLacksHolder)},
		// rekey.md: "No drill runs between steps 1 and 2."
		{"cannot run a drill until|still require the former DKEK|not rewrapped yet", view.RewrapDue() || moving},
		// rekey.md: the check "warns of what will stop step 3, such as [...] a device that is gone."
		{"does not answer|does not respond|cannot query the node|software device respond|no scratch device|is gone", w.outage || pulled},
		// If the rewrap ends just before that check, those warnings are obstacles.
		{"still have the former DKEK are not responding", rekeying && w.outage},
		{"no scratch device|no member has a scratch device", len(w.withoutScratch()) > 0},
		{"already has the DKEK|no keys need to be rewrapped|but the current set is|is out of sequence|is not the key check value", moving},
		{sharesReplaced + "|shares were replaced in the meantime", moving && w.newestState() != nil && provenRef(w.newestState()) != provenRef(view)},
		{"cannot reach a quorum|consistent read", w.outage}, // of a member that checks its card
		{"in use for another test", w.cards && moving},
		{"still use the former DKEK", rekeying && moving},
	} {
		if cause.holds && regexp.MustCompile(cause.named).MatchString(refusal.Message) {
			return
		}
	}
	full := len(slices.Collect(view.OpenCeremonies())) >= fsm.MaxOpenCeremonies
	refusalsDue.require(refusal.Code == api.CodeTooMany && (full || w.outage), "%v", refusal)
}

// provenRef names the sharing in force, or is zero.
func provenRef(view *fsm.View) (ref fsm.SharingRef) {
	if proven, ok := view.ProvenSharing(); ok {
		ref = proven.Ref()
	}
	return ref
}

// newestView is newestState, but ends the step if no member runs.
func (w *world) newestView() *fsm.View {
	newest := w.newestState()
	need(newest != nil)
	return newest
}

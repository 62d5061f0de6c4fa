package simulation_test

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// An evidence is a state that a restore can use, with what users knew in it.
type evidence struct {
	model
	state  *fsm.View
	at     time.Time
	backup *backup // nil for the state before the disaster
	path   string  // of the backup
}

func (e evidence) String() string {
	if e.backup == nil {
		return "the last state"
	}
	return e.backup.String()
}

func newestFirst(a, b evidence) int {
	return cmp.Or(cmp.Compare(b.state.Incarnation(), a.state.Incarnation()), cmp.Compare(b.state.Index(), a.state.Index()))
}

func (e evidence) isSignedByMemberOf(state *fsm.View) bool {
	_, isMember := state.Member(e.backup.content.Node)
	return isMember
}

// evidence returns all states that the restore has.
func (r *restoring) evidence() []evidence {
	if r.presentSurvives {
		return append([]evidence{r.before}, r.given...)
	}
	return r.given
}

// uncontained returns the states that the restore must merge into its base, newest first.
func (r *restoring) uncontained() (states []evidence) {
	for _, e := range slices.SortedStableFunc(slices.Values(r.evidence()), newestFirst) {
		contains := func(other evidence) bool { return other.state.Contains(e.state) }
		if !contains(r.base) && !slices.ContainsFunc(states, contains) {
			states = append(states, e)
		}
	}
	return states
}

// counterpartIn returns the version of state that has the name, the number and the material of v, or nil.
func (v storedVersion) counterpartIn(state *fsm.View) *fsm.Version {
	key, ok := state.Key(v.key.Name)
	if !ok {
		return nil
	}
	other, ok := state.Version(key.ID, v.N)
	if !ok {
		return nil
	}
	own, others := slices.Concat(v.Material.Public, v.Material.Check), slices.Concat(other.Material.Public, other.Material.Check)
	if other.Request != v.Request && (len(own) == 0 || !bytes.Equal(own, others)) {
		return nil
	}
	return other
}

// rowIn returns what a state has under the name and number of r.
func (r ref) rowIn(state *fsm.View) (storedVersion, bool) {
	key, ok := state.Key(r.name)
	if !ok {
		return storedVersion{}, false
	}
	row, ok := state.Version(key.ID, uint64(r.number))
	return storedVersion{key, row}, ok
}

// observe checks the restored state against the evidence, and then brings the model up to date.
func (r *restoring) observe(w *world, _ bool) {
	w.repair()
	restored, merged := w.newestView(), r.uncontained()
	plansEnd.require(restored.Incarnation() > r.before.state.Incarnation() && restored.Count(fsm.TableMembers) == len(w.members),
		"the cluster is in incarnation %d, with %d members", restored.Incarnation(), restored.Count(fsm.TableMembers))
	all := append([]evidence{r.base}, merged...)
	for i, e := range all {
		if i == 0 || r.Reinstate == nil {
			requireNoMoreAccess(restored, e, r.base)
		}
		r.requireMaterial(restored, e, i == 0)
	}
	for v := range r.before.state.AllVersions(fsm.VersionRef{}) {
		// Higher numbers have outrun the clock, which is in the year 2000, so only evidence can reserve them.
		if v.N < fsm.MaxVersionsPerKey {
			w.usedNumbers[v.Ref()] = true
		}
	}

	w.enabled = true
	w.returnTo(r.base.model, r.base.at)
	for _, e := range merged {
		w.mergeVersions(restored, e)
	}
	w.dropLostVersions(restored)
	if len(r.survivors) == 0 { // a survivor stores these records outside its log
		w.dropLostReports(all)
	}
	r.updateEscrows(w, all)
	if len(r.spares) > 0 { // applications do not follow a restore to new nodes
		w.clusterFiles = nil
		w.handOutClusterFile()
	}
	w.recovered = true // until afterLostMembers has read the status
	r.replaceAbandonedDevices(w, restored)
	w.acceptDisabledVersions(restored, all)
	if len(merged) > 0 {
		w.acceptKeyClients(restored, all)
	}
	r.acceptClientRestrictions(w, restored, len(merged) > 0)
}

// followUp does what the result of a restore requires of people.
func (r *restoring) followUp(w *world) {
	if r.base.backup != nil {
		w.checkDeletionsUnderLaterRules(r.base.backup.rules, r.base.at)
	}
	w.retireFenced() // the base may be from before their retirement
	r.rekeyIfDue(w)
}

// requireNoMoreAccess checks that restored allows no use of a key that e forbids.
func requireNoMoreAccess(restored *fsm.View, e, base evidence) {
	for c := range restored.Clients() {
		was, known := e.state.Client(c.Fingerprint)
		if !known {
			// A history that has diverged from the base may never have had the client.
			isRemoved := func(removed *fsm.RemovedClient) bool { return removed.Fingerprint == c.Fingerprint }
			accessNarrows.require(!e.state.Contains(base.state) && !slices.ContainsFunc(e.state.RemovedClients(), isRemoved),
				"%s is a client, but not in %v", c.Name, e)
			continue
		}
		accessNarrows.require(len(c.Limits) > 0 || len(was.Limits) == 0, "%s has lost its limits of %v", c.Name, e)
	}
	for _, v := range those(liveVersions(restored), func(v storedVersion) bool { return v.State == fsm.Enabled }) {
		was := v.counterpartIn(e.state)
		if was == nil {
			continue
		}
		accessNarrows.require(was.State == fsm.Enabled, "%v is enabled, but %v in %v", v, was.State, e)
		key, _ := e.state.Key(v.key.Name)
		for c := range e.state.Clients() {
			for _, verb := range []fsm.Verbs{fsm.Sign, fsm.Decrypt, fsm.MAC} {
				err := e.state.MayUse(c.Fingerprint, verb, key)
				accessNarrows.require(err == nil || restored.MayUse(c.Fingerprint, verb, v.key) != nil,
					"%s may use %v, but not in %v: %v", c.Name, v, e, err)
			}
		}
	}
}

// requireMaterial checks that restored has each live version of e. An accepted loss must have one of two causes.
func (r *restoring) requireMaterial(restored *fsm.View, e evidence, isBase bool) {
	for _, v := range liveVersions(e.state) {
		found := v.counterpartIn(restored)
		if found != nil && (found.State.Live() || v.State == fsm.Pending) { // its waiting period may have ended
			continue
		}
		key, hasName := restored.Key(v.key.Name)
		_, hasNumber := ref{v.key.Name, uint32(v.N)}.rowIn(restored)
		isTaken := !isBase && found == nil && hasName && (key.ID != v.key.ID || hasNumber)
		proven, _ := restored.ProvenSharing()
		isUnreadable := v.BlobUnder(proven.KCV) == nil
		materialStays.require(r.AcceptLoss && (isTaken || isUnreadable), "%v of %v is lost", v, e)
	}
}

// requireUnusedNumber follows a rotation that has assigned number.
func (w *world) requireUnusedNumber(name string, number uint32) {
	if key, ok := w.newestView().Key(name); ok {
		numbersStay.require(!w.usedNumbers[fsm.VersionRef{Key: key.ID, N: uint64(number)}],
			"%s@%d was another key before a restore", name, number)
	}
}

// returnTo replaces the model by that of an earlier time, as a restore does.
func (w *world) returnTo(earlier model, at time.Time) {
	w.restored, w.model = true, earlier.clone()
	w.clearMarks()
	for _, l := range w.clients {
		l.known, l.used = false, 0
	}
	for _, v := range w.inState(api.VersionPending) {
		if v.due.After(at) { // otherwise it may have been destroyed by then
			v.due = w.now().Add(min(v.wait, time.Hour) - patience)
		}
	}
}

// mergeVersions adds to the model the versions that restored has taken from e.
func (w *world) mergeVersions(restored *fsm.View, e evidence) {
	for _, v := range sorted(e.versions, everyVersion) {
		was, _ := v.rowIn(e.state)
		is, ok := v.rowIn(restored)
		own := w.versions[v.ref]
		isRevived := own != nil && own.state == api.VersionPending && ok && is.State == fsm.Disabled && was.State.Live()
		if !ok || (own != nil && !isRevived) {
			continue
		}
		if was.counterpartIn(restored) == nil && (is.State.Live() || is.key.ID != was.key.ID) {
			continue
		}
		if w.newest(v.name) == nil {
			w.labels[v.name], w.settings[v.name] = e.labels[v.name], e.settings[v.name]
		}
		added := new(*v)
		if added.mark = ""; own != nil {
			added.chain, added.attested = restored.Chain(is.key.ID, is.N), added.attested && own.attested
		}
		w.versions[v.ref] = added
	}
	for name, s := range w.settings {
		s.scheduled = s.scheduled || e.settings[name].scheduled
		w.settings[name] = s
	}
}

// dropLostVersions removes the versions from the model whose loss requireMaterial has allowed.
func (w *world) dropLostVersions(restored *fsm.View) {
	maps.DeleteFunc(w.versions, func(r ref, _ *version) bool { _, ok := r.rowIn(restored); return !ok })
	maps.DeleteFunc(w.settings, func(name string, _ keySettings) bool { return w.newest(name) == nil })
	maps.DeleteFunc(w.labels, func(name, _ string) bool { return w.newest(name) == nil })
}

// dropLostReports removes the reports of thefts that no evidence has.
func (w *world) dropLostReports(all []evidence) {
	for _, t := range w.reportedThefts() {
		t.reported = slices.ContainsFunc(all, func(e evidence) bool { return slices.Contains(e.backup.thefts, t) })
	}
}

// updateEscrows determines the escrows and exports of which the restored cluster knows. The evidence may have one that
// an earlier restore has lost.
func (r *restoring) updateEscrows(w *world, all []evidence) {
	w.escrow, w.escrowOf = "", ""
	for _, c := range w.dkekCopies {
		isRecorded := slices.ContainsFunc(all, func(e evidence) bool {
			return slices.ContainsFunc(slices.Collect(e.state.Ceremonies()), func(row *fsm.Ceremony) bool {
				return row.ID.String() == c.ceremony && row.Outcome == fsm.OutcomeSuccess
			})
		})
		if isRecorded {
			c.cluster = w.cluster
		} else if len(r.survivors) == 0 { // a survivor stores the record outside its log
			c.cluster = nil
		}
		if c.cluster == w.cluster && c.escrow != nil {
			w.escrow, w.escrowOf = c.ceremony, c.kcv
		}
	}
}

// acceptDisabledVersions updates the versions that the merge of all has disabled. Each must have a cause.
func (w *world) acceptDisabledVersions(restored *fsm.View, all []evidence) {
	for _, v := range sorted(w.versions, everyVersion) {
		is, _ := v.rowIn(restored)
		if is.State == fsm.Pending && is.Before == fsm.Disabled {
			v.before = api.VersionDisabled
		}
		if is.State == fsm.Disabled && v.state != api.VersionDisabled {
			differs := func(e evidence) bool {
				was, ok := v.rowIn(e.state)
				return !ok || was.State != fsm.Enabled || !was.key.Policy.Equal(is.key.Policy)
			}
			mayPredateRule := v.state == api.VersionPending && w.rules[v.name] != nil
			keysStay.require(mayPredateRule || (len(all) > 1 && slices.ContainsFunc(all, differs)),
				"%v is disabled, although all evidence agrees on it", v)
			v.state = api.VersionDisabled
		}
	}
}

// acceptKeyClients updates the clients that each key names. requireNoMoreAccess has checked them.
func (w *world) acceptKeyClients(restored *fsm.View, all []evidence) {
	for name, s := range w.settings {
		key, _ := restored.Key(name)
		isListed := func(fingerprint string) bool {
			return strings.Contains(fmt.Sprint(key.Policy.Clients), fingerprint)
		}
		s.named, s.bearer = nil, ""
		for _, e := range all {
			for _, p := range e.settings[name].named {
				if isListed(p.Public().Fingerprint().String()) && !slices.Contains(s.named, p) {
					s.named = append(s.named, p)
				}
			}
			if bearer := e.settings[name].bearer; bearer != "" && isListed(bearer) {
				s.bearer = bearer
			}
		}
		w.settings[name] = s
	}
}

// acceptClientRestrictions updates the clients that the restore has removed or narrowed. Even without its log, a survivor
// has a record of them.
func (r *restoring) acceptClientRestrictions(w *world, restored *fsm.View, hasMerged bool) {
	isRecorded := len(r.survivors) > 0 && r.Reinstate == nil && r.base.state.Incarnation() == r.before.state.Incarnation()
	for was := range r.base.state.Clients() {
		is, stays := restored.Client(was.Fingerprint)
		last, existed := r.before.state.Client(was.Fingerprint)
		accessNarrows.require(!stays || existed || !isRecorded, "the removed client %s is back", was.Name)
		// The backup that a restore writes precedes the removal at the end of this loop, but its model does not.
		if stays && w.clients[was.Name] == nil && slices.Contains(w.removedClients, was.Name) {
			w.removeClient(w.operator(), was.Name)
			continue
		}
		if reflect.DeepEqual(is, was) {
			continue
		}
		rights.require(hasMerged || !reflect.DeepEqual(last, was), "%s is restricted without a cause", was.Name)
		if !stays {
			delete(w.clients, was.Name)
		} else if w.clients[was.Name] != nil {
			w.removeClient(w.operator(), was.Name) // the model cannot describe combined limits
		}
	}
}

// checkDeletionsUnderLaterRules follows the restore of a backup, whose rules are nil if they are unknown. Nodes cancel
// a deletion that the approvers of a later rule have not approved, and disable the version.
func (w *world) checkDeletionsUnderLaterRules(rules map[string]*rule, at time.Time) {
	for _, v := range those(w.inState(api.VersionPending), func(v *version) bool { return w.rules[v.name] != rules[v.name] }) {
		w.settle()
		if _, shown := w.show(w.operator(), v); shown.State == api.VersionDisabled {
			v.state = api.VersionDisabled
		}
		approvals.require(v.state == api.VersionDisabled || w.rules[v.name] == nil || rules == nil || v.mayBeGone(at),
			"%v is not disabled, although the approvers of its rule have not approved its deletion", v)
	}
}

// replaceAbandonedDevices follows a return to the former DKEK. The status advises to wipe the devices with the new one.
func (r *restoring) replaceAbandonedDevices(w *world, restored *fsm.View) {
	proven, _ := restored.ProvenSharing()
	for _, m := range r.survivors {
		device, _ := m.Node.Device(w.ctx())
		if r.files != nil && device.KCV != proven.KCV && !restored.IsFormer(device.KCV) {
			w.fault("  the device of %v has an abandoned DKEK, and is replaced", m)
			w.loseDevice(m)
		}
	}
	w.repair()
}

// rekeyIfDue replaces the DKEK again if the cluster has returned to a former one, and so generates no keys.
func (r *restoring) rekeyIfDue(w *world) {
	if cluster, _ := w.newestView().Cluster(); !cluster.RekeyDue {
		return
	}
	refusalsDue.require(r.files != nil, "a rekey is due, although the shares have survived")
	w.say("  the DKEK is replaced again")
	allEnds.eventually(func() string {
		if cluster, _ := w.newestView().Cluster(); !cluster.RekeyDue {
			return ""
		}
		request := api.RekeyRequest{Step: api.RekeyDeal}
		request.AcceptOutage = w.hasOneCard()
		return "a rekey is due: " + w.carryOut(api.DKEKRekey, request)
	})
}

// checkFencing starts the lost members, which may still be a majority of the old cluster.
func (r *restoring) checkFencing(w *world) {
	if len(r.lost) == 0 || w.oneIn(2) {
		return
	}
	for _, m := range r.lost {
		w.tryStart(m)
	}
	defer w.crashAll(r.lost) // also after a failure
	lostAreFenced.eventually(func() string {
		for _, m := range those(r.lost, (*member).runs) {
			if _, isKnown := r.base.state.Member(m.ID()); !isKnown && strings.Contains(r.review, "cannot be fenced") {
				continue
			}
			if m.Err() == nil && clustertest.LocalOf(m.Node).FencedErr() == nil {
				return fmt.Sprintf("%v is running", m)
			}
		}
		return ""
	})
	w.crashAll(r.lost)
	for _, m := range r.lost {
		w.fenced = append(w.fenced, m.Name)
	}
	w.retireFenced()
}

// retireFenced follows restore.md: a rekey "is refused until you retire the devices" of the fenced nodes.
func (w *world) retireFenced() {
	if w.fenced == nil {
		return
	}
	w.reportThefts()
	d, _ := w.rekey()
	for _, entry := range d.FormerDevices {
		if entry.Open > 0 && entry.Lost == "" && slices.Contains(w.fenced, entry.Name) {
			w.say("  the device of %s is wiped", entry.Name)
			w.ask(w.operator(), api.DeviceRetire, api.RetireRequest{Serial: entry.Serial, Index: entry.Index, Reason: "wiped"}, nil)
		}
	}
}

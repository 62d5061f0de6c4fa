package restore

import (
	"cmp"
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// checkUnconfirmedChanges returns an [UnconfirmedError] if nobody reads the review, and if merged undoes a restriction
// or schedules a deletion on the word of one signer that the user has not trusted.
//
// It does not drop those changes instead, because most are genuine, and the result would then depend on which older
// backups an operator has.
func (c *collector) checkUnconfirmedChanges(
	ctx context.Context, states []state, merged *fsm.View, report *fsm.MergeReport,
) error {
	if c.options.Reviewed {
		return nil
	}
	reinstated := map[string]bool{}
	for _, e := range report.Effects {
		if e.Reinstated {
			reinstated[e.Subject()] = true
		}
	}
	var unconfirmed error
	err := c.findSuperseded(ctx, states, func(older state) {
		successor := states[max(0, slices.IndexFunc(states, func(s state) bool { return s.view.Contains(older.view) }))]
		if unconfirmed != nil || successor.isTrusted {
			return
		}
		// A backup is normally older than some clients, but a survivor would have received a genuine one too.
		hasOtherLog := slices.ContainsFunc(c.responses, func(r *response) bool {
			return r.log != nil && r.log.counts && keyOf(r.log.signer) != keyOf(successor.signer)
		})
		changes := &lists{}
		changes.addRegainedAccess(older.view, merged, reinstated, hasOtherLog)
		changes.addRiskyKeyChanges(older.view, merged, reinstated)
		changes.addDroppedLostDevices(older.view, merged)
		changes.addUnsignedPolicy(older.view, merged)
		if changes.kinds == nil {
			return
		}
		e := &UnconfirmedError{
			Newer: successor.String(), Older: older.String(), Trust: cmp.Or(successor.sender, successor.path),
		}
		for _, line := range changes.lines() {
			e.Changes = append(e.Changes, line.Text)
		}
		unconfirmed = e
	})
	return cmp.Or(err, unconfirmed)
}

// addRegainedAccess lists the members and clients that have more access in after than in before, unless they are
// reinstated. It lists a client that before has never had only if includeNew is set.
func (l *lists) addRegainedAccess(before, after *fsm.View, reinstated map[string]bool, includeNew bool) {
	add := func(heading, name string) {
		if !reinstated[name] {
			l.add(listKind{heading: heading}, name)
		}
	}
	for m := range after.Members() {
		if _, wasRemoved := before.Removed(m.ID); wasRemoved {
			add("removed members that return", m.Name)
		}
	}
	removed := map[string]bool{}
	for _, removal := range before.RemovedClients() {
		removed[removal.Fingerprint.String()] = true
	}
	var previousRows [][]byte
	for client := range after.Clients() {
		if previous, ok := before.Client(client.Fingerprint); ok {
			previousRows = append(previousRows, previous.Encode())
		} else if removed[client.Fingerprint.String()] {
			add("removed clients that return", client.Name)
		} else if includeNew {
			add("new clients", client.Name)
		}
	}
	for _, name := range after.NarrowedClients(previousRows) {
		add("clients with more access", name)
	}
}

// addDroppedLostDevices lists the devices that are recorded as lost only in before. No command removes such a record.
func (l *lists) addDroppedLostDevices(before, after *fsm.View) {
	isLost := map[string]bool{}
	for device := range after.FormerDevices() {
		isLost[device.Serial] = device.Lost != ""
	}
	for device := range before.FormerDevices() {
		if device.Lost != "" && !isLost[device.Serial] {
			l.add(listKind{heading: "devices that are no longer recorded as lost"}, cmp.Or(device.Serial, "unlisted"))
		}
	}
}

// addUnsignedPolicy lists the policy of after if no signed change explains why it differs from that of before. A
// cluster's first policy has no signatures.
func (l *lists) addUnsignedPolicy(before, after *fsm.View) {
	previous, _ := before.Cluster()
	cluster, _ := after.Cluster()
	if previous.Operators.Number == cluster.Operators.Number {
		l.comparePolicies(previous.Policy, cluster.Policy)
	}
}

// addRiskyKeyChanges lists the keys and versions that are more usable in after than in before, unless they are
// reinstated, and the versions whose deletion is pending only in after.
func (l *lists) addRiskyKeyChanges(before, after *fsm.View, reinstated map[string]bool) {
	for key := range after.Keys("" /* prefix */, "" /* after */) {
		previous, ok := before.Key(key.Name)
		if !ok {
			continue
		}
		if isWider(key, previous) && !reinstated[key.Name] {
			l.add(widenedKeys, key.Name)
		}
		if hasOtherRevocation(before, previous, after, key) {
			l.add(liftedRevocations, key.Name)
		}
		for version := range after.Versions(key.ID) {
			old, ok := before.Version(previous.ID, version.N)
			if !ok || old.State == version.State {
				continue
			}
			name := versionName(key, version)
			if version.State == fsm.Pending {
				l.add(listKind{heading: "versions that will be destroyed"}, name)
			} else if version.State == fsm.Enabled && !reinstated[name] && !reinstated[key.Name] {
				l.add(enabledVersions, name)
			}
		}
	}
}

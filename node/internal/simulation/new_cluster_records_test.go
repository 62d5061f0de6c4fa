package simulation_test

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// compareRecords checks that whatever the backup records as destroyed, removed or exposed has stayed so, and that
// no other client counts as removed.
func (r *restoringAnew) compareRecords(w *world) {
	former, now := r.backup.state(), w.newestView()
	recordsStay.require(now.OriginID() == former.OriginID(), "the origin is %v", now.OriginID())
	compareDestroyed(former, now)
	compareRevocations(former, now)

	for was := range former.FormerDevices() {
		same := func(d *fsm.FormerDevice) bool { return d.Serial == was.Serial && (was.Lost == "" || d.Lost != "") }
		reuses := func(m *fsm.Member) bool { return was.Lost == "" && m.Device != nil && m.Device.Serial == was.Serial }
		recordsStay.require(slices.ContainsFunc(slices.Collect(now.FormerDevices()), same) ||
			slices.ContainsFunc(slices.Collect(now.Members()), reuses), "the device %+v is forgotten", was)
	}
	d, _ := w.rekey()
	listed := map[string]int{}
	for _, files := range d.Files {
		listed[files.Ceremony]++
	}
	for _, was := range former.DKEKFiles() {
		recordsStay.require(was.KCV.String() != d.KCV || listed[was.Ceremony.String()] == 1, "%+v is not in %+v", was, d.Files)
	}
}

func compareDestroyed(former, now *fsm.View) {
	recordsStay.require(now.Count(fsm.TableTombstones) >= former.Count(fsm.TableTombstones),
		"%d versions were destroyed, and %d are", former.Count(fsm.TableTombstones), now.Count(fsm.TableTombstones))
	for tombstone := range former.Tombstones() {
		oldKey, _ := former.KeyByID(tombstone.Key)
		was, _ := former.Version(tombstone.Key, tombstone.N)
		key, ok := now.Key(oldKey.Name)
		recordsStay.require(ok, "the name %s is free again", oldKey.Name)
		is, ok := now.Version(key.ID, was.N)
		recordsStay.require(ok && !is.State.Live() && bytes.Equal(is.Material.Public, was.Material.Public) &&
			bytes.Equal(is.Material.Check, was.Material.Check), "the destroyed %s@%d is now %+v", key.Name, was.N, is)
	}
}

func compareRevocations(former, now *fsm.View) {
	removedNames := func(v *fsm.View) (names []string) {
		for _, c := range v.RemovedClients() {
			names = append(names, c.Name)
		}
		return slices.Compact(slices.Sorted(slices.Values(names)))
	}
	has, want := removedNames(now), removedNames(former)
	recordsStay.require(slices.Equal(has, want), "the removed clients are %v, and should be %v", has, want)
	for was := range former.Clients() {
		if is, back := now.Client(was.Fingerprint); back && was.Acts.Granted != nil {
			recordsStay.require(is.Acts.Granted.By == was.Acts.Granted.By, "%s is now granted by %v", is.Name, is.Acts.Granted.By)
		}
	}
	cluster, _ := former.Cluster()
	for _, was := range slices.Concat(former.RemovedOperators(), cluster.Operators.Operators) {
		_, stays := now.Operator(was.Fingerprint())
		removed := slices.ContainsFunc(now.RemovedOperators(), func(o fsm.Operator) bool { return bytes.Equal(o.Public, was.Public) })
		recordsStay.require(stays != removed, "the operator key of %s is forgotten", was.Name)
	}
	for _, key := range former.RemovedNodeKeys() {
		recordsStay.require(slices.Contains(now.RemovedNodeKeys(), key), "the removed node key %v is forgotten", key)
	}
}

package simulation_test

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// heldVersions returns the versions of a settled cluster that some device holds.
func (w *world) heldVersions() []*version {
	return those(w.inState(api.VersionEnabled, api.VersionDisabled), func(v *version) bool {
		_, shown := w.show(w.operator(), v)
		return len(shown.HeldBy) > 0
	})
}

// recordQuarantine follows a restore. held are the versions that the remaining devices held before it.
func (w *world) recordQuarantine(held []*version) {
	if w.slots > 0 {
		w.deleteAside()
		return
	}
	for _, v := range held {
		v.attested = false // only the node that made it still has its statement, and may be lost
		w.aside[v.ref] = v
	}
	for r := range w.versions {
		delete(w.aside, r)
	}
}

// deleteAside makes room in small devices, which the versions that a restore took out could fill.
func (w *world) deleteAside() {
	w.settle()
	for _, m := range w.members {
		operator, err := clustertest.CallerOf(m.Node, w.cluster.Operators[0].Public().Fingerprint())
		must(err)
		device, _ := m.Node.Device(w.ctx())
		for _, object := range device.Objects.Quarantined {
			err := clustertest.KeysOf(m.Node).DeleteQuarantined(w.ctx(), operator, object.Slot)
			rights.require(err == nil, "%v cannot delete %s: %v", m, object.Label, err)
		}
	}
	w.settled = false
}

// adopt returns a version that a restore took out to its key.
func (w *world) adopt() {
	v := pick(w, sorted(w.aside, everyVersion))
	w.settle()
	w.say("%v, which a device keeps aside, is adopted", v)
	before := w.newestView()
	keysStay.eventually(func() string {
		missing := fmt.Sprintf("no device keeps %v aside", v)
		for _, m := range shuffled(w, w.members) {
			device, _ := m.Node.Device(w.ctx())
			for _, object := range device.Objects.Quarantined {
				if object.Label != v.String() {
					continue
				}
				operator, err := clustertest.CallerOf(m.Node, w.cluster.Operators[0].Public().Fingerprint())
				must(err)
				if _, err = clustertest.KeysOf(m.Node).Adopt(w.ctx(), operator, object.Slot, v.name); err == nil {
					return ""
				}
				missing = fmt.Sprintf("%v: %v", m, err)
				// An adoption needs its copies as a rotation does.
				if w.unlessDevices(w.settings[v.name]) != nil && strings.Contains(err.Error(), lacksCopies) {
					need(w.lowerCopies(v.name, &api.Error{Message: err.Error(), Hint: hints.ForError(err)}))
					return missing
				}
			}
		}
		return missing
	})
	w.settled = false
	delete(w.aside, v.ref)
	adopted := &version{ref: v.ref, state: api.VersionDisabled, material: v.material}
	if slices.ContainsFunc(liveVersions(before), func(o storedVersion) bool { return o.key.Name == v.name && o.State == fsm.Enabled }) {
		adopted.state = api.VersionEnabled // only the state can show that the key is in use
	}
	w.versions[v.ref] = adopted
}

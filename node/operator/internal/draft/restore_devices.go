package draft

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// This file checks that the devices of a restored cluster can hold its keys.

// checkDevices returns an error if a device that is recorded as lost would be provisioned, or if no device can hold
// some key version. If the request accepts that loss, it adds a warning to the review instead.
//
// A survivor's unusable device only causes warnings. It may merely be unplugged or waiting for its PIN, and the
// restored state retains the wrapped keys in any case.
func (r *restorer) checkDevices(own *engine.LocalRestore) error {
	lost := safety.LostDevicesFromView(own.State)
	for i, device := range r.devices { // in the order of r.members
		if device.State != string(hsm.Blank) {
			continue
		}
		if err := verify.DeviceNotLost(lost, device.Name, r.members[i].DeviceSerial, r.NotLost); err != nil {
			return err
		}
	}

	if r.hasBegun {
		return nil
	}
	// The plan erases no device, so one that has a DKEK which the cluster no longer uses can load no key.
	current, _ := own.State.ProvenSharing() // nil only if there are no keys
	hasOtherDKEK := func(d api.Device) bool {
		kcv, err := dkek.ParseKCV(d.KCV)
		return current != nil && err == nil && kcv != current.KCV && !own.State.IsFormer(kcv)
	}
	var usable []api.Device
	var warnings []string
	for _, d := range r.devices {
		// A survivor compares its DKEK with that of its own state, which need not be the restored one.
		if hasOtherDKEK(d) {
			d.State = api.DeviceForeign
		} else if engine.IsDeviceUsable(d) || d.State == string(hsm.Blank) || d.State == api.DeviceForeign {
			usable = append(usable, d)
			continue
		}
		warnings = append(warnings,
			fmt.Sprintf("the device of %s is unusable (%.32s), and the restore does not repair it: %s", d.Name,
				cmp.Or(d.State, "it does not respond"), hints.For(cause.DeviceNotRestored, d.Name)))
	}
	own.Lines = append(own.Lines, review.WarningLines(warnings)...)

	eligible := slices.DeleteFunc(slices.Clone(r.devices), hasOtherDKEK)
	homeless := describeHomelessVersions(own.State, eligible)
	// A device that does not respond may support any key.
	isUnknown := func(d api.Device) bool { return d.State == "" }
	if homeless == "" || slices.ContainsFunc(eligible, isUnknown) {
		if unserved := describeHomelessVersions(own.State, usable); unserved != "" {
			text := "until a device is repaired, no device can serve " + unserved
			own.Lines = append(own.Lines, review.WarningLines([]string{text})...)
		}
		return nil
	}
	text := "no remaining device can hold " + homeless
	if !r.Options.AcceptLoss {
		return session.NewBlocked(session.GuardDevices, "use a node whose device can hold those keys "+
			"(docs/reference/devices.md); with --accept-loss, they are unusable until such a device is added",
			errors.New(text))
	}
	own.Lines = append(own.Lines, review.WarningLines([]string{text})...)
	return nil
}

// describeHomelessVersions lists the live key versions in state that none of devices supports, or returns "".
func describeHomelessVersions(state *fsm.View, devices []api.Device) string {
	counts := map[keyClass]int{}
	for key := range state.Keys("" /* prefix */, "" /* after */) {
		for version := range state.Versions(key.ID) {
			if version.State.Live() {
				counts[keyClass{key.Type, version.Material.BlobKind}]++
			}
		}
	}
	var homeless []string
	for class, count := range counts {
		canHold := func(d api.Device) bool {
			return slices.Contains(d.Types, string(class.keyType)) && slices.Contains(d.BlobKinds, class.blobKind)
		}
		if !slices.ContainsFunc(devices, canHold) {
			versions := words.Count(count, "key version")
			homeless = append(homeless, fmt.Sprintf("%s of type %s (%s)", versions, class.keyType, class.blobKind))
		}
	}
	slices.Sort(homeless)
	return strings.Join(homeless, ", ")
}

package safety

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file determines which keys a change of the members or devices would leave without a working device. Only
// [Projection] decides that. An operator's program projects a status, and a node projects its [Facts].

// LostClasses returns the classes of key versions that would lose their last working device. The device of a removed
// member counts as working if it has a DKEK, because the member may only be stopped.
func (p *Projection) LostClasses() (lost []api.KeyClass) {
	for i, class := range p.before.KeyClasses {
		hadDevice := len(class.Nodes) > 0 ||
			slices.ContainsFunc(p.removedDevices, func(d api.Device) bool { return canHold(d, class) })
		if hadDevice && len(p.after.KeyClasses[i].Nodes) == 0 {
			lost = append(lost, class)
		}
	}
	return lost
}

// DescribeLostKeys describes the result of [Projection.LostClasses]. It returns "" if that is empty.
func (p *Projection) DescribeLostKeys() string {
	lost := p.LostClasses()
	if lost == nil {
		return ""
	}
	return describeClasses(lost)
}

// UnusableClasses returns the classes of key versions that would have no working device, and that a provisioned device
// is known not to support. Unlike [Projection.LostClasses], it includes those whose device was already exchanged.
func (p *Projection) UnusableClasses() []api.KeyClass {
	return slices.DeleteFunc(unservedClasses(p.after.KeyClasses), func(class api.KeyClass) bool {
		return !slices.ContainsFunc(p.provisioned, func(id string) bool {
			d := deviceOf(&p.after, id)
			return len(d.Types) > 0 && !canHold(d, class)
		})
	})
}

// project returns a projection that starts from the devices and keys of f.
func (f Facts) project() *Projection {
	st := api.Status{KeyClasses: f.KeyClasses(), Quarantine: f.Quarantined()}
	for _, d := range f.Devices {
		device := api.Device{
			Node: d.Node.String(), Name: d.Name, State: d.State, Silent: !d.Responsive, BlobKinds: d.BlobKinds,
		}
		for _, keyType := range d.Types {
			device.Types = append(device.Types, string(keyType))
		}
		st.Devices, st.Members = append(st.Devices, device), append(st.Members, api.Member{ID: device.Node})
	}
	return NewProjection(st)
}

// projectRemoval returns the projection of a member's removal. It assumes that the member's device works, so that a
// member cannot hide a loss by not responding.
func (f Facts) projectRemoval(id dkek.NodeID) *Projection {
	f.Devices = slices.Clone(f.Devices)
	if i := slices.IndexFunc(f.Devices, func(d Device) bool { return d.Node == id }); i >= 0 {
		d := &f.Devices[i]
		d.Responsive, d.State, d.Loaded = true, string(hsm.Ready), api.Restored{}
	}
	p := f.project()
	p.Remove(id.String())
	return p
}

// DescribeLostKeys returns [Projection.DescribeLostKeys] for the removal of a member, or the erasure of its device.
func (f Facts) DescribeLostKeys(id dkek.NodeID) string {
	return f.projectRemoval(id).DescribeLostKeys()
}

// DescribeLastDevice returns the reason for refusing to remove a member or to erase its device, or "" if every key
// would still have a working device.
func (f Facts) DescribeLastDevice(id dkek.NodeID) string {
	lost := f.DescribeLostKeys(id)
	if lost == "" {
		return ""
	}
	return f.device(id).Name + " has the last working device for " + lost
}

// LastDeviceRemedy is the advice that follows [Facts.DescribeLastDevice].
const LastDeviceRemedy = "first add, repair or bring back another device that can hold those keys"

// DescribeRefillLoss returns the reason, with a remedy, for refusing to refill a member's card or token because it is
// the last device for keys that a reloaded card or token fails to load. It returns "" if there are no such keys.
func (f Facts) DescribeRefillLoss(id dkek.NodeID) string {
	if f.DescribeRefillOutage(id) == "" {
		return ""
	}
	f.Keys = slices.DeleteFunc(slices.Clone(f.Keys), func(k KeyGroup) bool {
		return !slices.ContainsFunc(f.Devices, func(d Device) bool {
			isReloaded := d.isHardware() && d.KCV == f.Current.KCV
			return isReloaded && d.canLoad(k) && d.Loaded.Failed > 0
		})
	})
	refusal := f.DescribeLastDevice(id)
	if refusal == "" {
		return ""
	}
	return refusal + ", which a device with the new DKEK fails to load: " + LastDeviceRemedy +
		". " + hints.For(cause.RefillLosesKeys, f.device(id).Name)
}

// DescribeLastCopies returns [Projection.DescribeLastCopies] for the removal of a member.
func (f Facts) DescribeLastCopies(id dkek.NodeID) string {
	return f.projectRemoval(id).DescribeLastCopies()
}

// describeLostLoadableKeys is like [Facts.DescribeLostKeys], but considers only the keys that the member's device can
// load from their wrapped keys.
func (f Facts) describeLostLoadableKeys(id dkek.NodeID) string {
	f.Keys = slices.DeleteFunc(slices.Clone(f.Keys), func(k KeyGroup) bool { return !f.device(id).canLoad(k) })
	return f.DescribeLostKeys(id)
}

// describeUnusableAfterProvision warns of the keys that have no working device, and that a member's device cannot hold
// either. It returns "" if there are none.
func (f Facts) describeUnusableAfterProvision(id dkek.NodeID) string {
	st := f.project().after
	st.KeyClasses = unservedClasses(st.KeyClasses)
	return describeUnsupportedKeys(&st, id.String())
}

// unservedClasses returns the classes that have no working device.
func unservedClasses(classes []api.KeyClass) (unserved []api.KeyClass) {
	for _, class := range classes {
		if len(class.Nodes) == 0 {
			unserved = append(unserved, class)
		}
	}
	return unserved
}

// KeepDevicesAdvice returns the advice that must replace any advice to wipe a former device, or "" if there is none.
// It applies whenever st warns against wiping devices because one of them may be the only way to use a key.
func KeepDevicesAdvice(st *api.Status) string {
	if unservedClasses(st.KeyClasses) != nil {
		return hints.For(cause.DeviceNeededForKeys)
	}
	if r := st.DKEK.Recovery; r != nil && r.Way != api.ByShares && r.Way != api.ByAbsentHolders {
		return hints.For(cause.DeviceNeededForDKEK)
	}
	return ""
}

// KeepDevicesAdvice returns the result of the function [KeepDevicesAdvice] after the projected steps.
func (p *Projection) KeepDevicesAdvice() string { return KeepDevicesAdvice(&p.after) }

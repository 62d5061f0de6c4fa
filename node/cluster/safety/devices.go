package safety

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file determines when a device can safely be erased. Step 3 of a rekey refills each device, that is, provisions
// it with the new DKEK. A card or PKCS #11 token has to be erased first, which causes an outage of each key that no
// other device can serve in the meantime.
//
// The decisions are based on Facts, which describes the cluster's DKEKs, devices and keys. It lists the key versions in
// groups (KeyGroup) that have the same type and wrapping format, and are wrapped under the same DKEKs. A DKEK is
// identified by its key check value (KCV).

// Device describes the device of one member.
type Device struct {
	fsm.Device
	Node       dkek.NodeID
	Name       string       // the member's name
	Responsive bool         // whether the member can take part in the cluster, or only its disk prevents that
	Loaded     api.Restored // the device's progress in loading keys
	Refused    []string     // names of some of the key versions that the device could not load
	// Refill is the log index at which an open ceremony to provision the device was approved, or 0 if there is none.
	Refill uint64
	Lost   bool // whether an operator has recorded the device as lost
	// LogUnwritable is true if the member cannot write its log. Its state then goes stale, and it stops serving keys,
	// so its device cannot stand in for one that is erased.
	LogUnwritable bool
	// Quarantine lists the key versions that are in the device but not in the replicated state, as the member last
	// reported them. It is empty if this node has received no report.
	Quarantine Quarantine
}

// isWorking reports whether the member responds and its device is ready, with the current or the former DKEK.
func (d Device) isWorking() bool {
	return d.Responsive && (d.State == string(hsm.Ready) || d.State == api.DeviceFormer)
}

// isHardware reports whether the device is a card or token, which a refill has to erase.
func (d Device) isHardware() bool { return !devicekind.Named(d.Kind).Software }

// isLoading reports whether the device has both free space and supported keys that it has yet to load.
// Loaded.Unable counts the key versions whose type or wrapping format the device does not support.
func (d Device) isLoading() bool {
	return !d.Loaded.Full && d.Loaded.Done+d.Loaded.Unable < d.Loaded.Total
}

// canLoad reports whether the device supports the keys in k, and has a DKEK under which they are wrapped.
func (d Device) canLoad(k KeyGroup) bool { return d.CanHold(k.Type, k.BlobKind) && k.Under(d.KCV) }

func (d Device) holds(k KeyGroup) bool { return slices.Contains(k.HeldBy, d.Node) }

// canServe reports whether the device is working and able to load the keys in k, and either holds them already or has
// not failed to load any key.
func (d Device) canServe(k KeyGroup) bool {
	return d.isWorking() && d.canLoad(k) && (d.holds(k) || d.Loaded.Failed == 0)
}

// describeFailedKeys counts the key versions that the device could not load, and names up to ten of them.
func (d Device) describeFailedKeys() string {
	count, names := words.Count(d.Loaded.Failed, "key version"), d.Refused[:min(len(d.Refused), 10)]
	switch {
	case len(names) == 0:
		return count
	case len(names) < d.Loaded.Failed:
		return count + " (among them " + strings.Join(names, ", ") + ")"
	}
	return count + " (" + strings.Join(names, ", ") + ")"
}

// describeProblem explains why the device is not working.
func (d Device) describeProblem() string {
	if d.LogUnwritable {
		return d.Name + " cannot write to its disk"
	}
	if !d.Responsive {
		return d.Name + " does not answer"
	}
	return fmt.Sprintf("the device of %s is %s", d.Name, d.State)
}

// device returns the device of a member, or the zero value if there is none.
func (f Facts) device(id dkek.NodeID) Device {
	if i := slices.IndexFunc(f.Devices, func(d Device) bool { return d.Node == id }); i >= 0 {
		return f.Devices[i]
	}
	return Device{}
}

// countDependentOn counts the key versions that d can load and that no other device serves.
func (f Facts) countDependentOn(d Device, serves func(Device, KeyGroup) bool) int {
	return f.countVersions(func(k KeyGroup) bool {
		return d.canLoad(k) && !slices.ContainsFunc(f.Devices, func(other Device) bool {
			return other.Node != d.Node && !other.LogUnwritable && serves(other, k)
		})
	})
}

// describeOutageOf implements [Facts.DescribeOutage]. serves decides whether another device can stand in for d.
func (f Facts) describeOutageOf(d Device, serves func(Device, KeyGroup) bool) string {
	count := f.countDependentOn(d, serves)
	if count == 0 {
		return ""
	}
	text := fmt.Sprintf("while the device of %s is erased, no other device could serve %s",
		d.Name, words.Count(count, "key version"))
	var problems []string
	for _, other := range f.Devices {
		if other.Node != d.Node && (other.LogUnwritable || !other.isWorking()) {
			problems = append(problems, other.describeProblem())
		}
	}
	if problems != nil {
		text += " (" + strings.Join(problems, ", ") + ")"
	}
	return text
}

// DescribeOutage describes the keys that would be unusable while a member's device is erased. It returns "" if other
// devices serve all of its keys.
func (f Facts) DescribeOutage(id dkek.NodeID) string {
	return f.describeOutageOf(f.device(id), Device.canServe)
}

// DescribeOutageNow is a stricter [Facts.DescribeOutage] for the moment just before the erasure. Two more kinds of
// device cannot stand in for the member's device:
//
//   - A device that does not hold the keys in question, and is still loading keys.
//   - A card or token whose own refill was approved earlier, and which may thus be erased at any moment. This prevents
//     two devices from being erased at once, each relying on the other.
func (f Facts) DescribeOutageNow(id dkek.NodeID) string {
	d := f.device(id)
	return f.describeOutageOf(d, func(other Device, k KeyGroup) bool {
		erasedFirst := other.isHardware() && other.Refill != 0 && other.Refill < d.Refill
		return other.canServe(k) && !erasedFirst && (other.holds(k) || !other.isLoading())
	})
}

// DescribeRefillOutage returns [Facts.DescribeOutage] if provisioning the member would erase a working device that has
// the former DKEK. Otherwise it returns "".
func (f Facts) DescribeRefillOutage(id dkek.NodeID) string {
	if d := f.device(id); f.awaitsRefill(d) && d.isWorking() && d.isHardware() {
		return f.DescribeOutage(id)
	}
	return ""
}

// OutageRemedy returns the advice for a refill that would cause an outage.
func (f Facts) OutageRemedy() string {
	const remedy = "add or bring back a member with a device for those keys"
	if f.Hosted {
		return remedy + ", which the host's log may need"
	}
	return remedy + ", or accept the outage: " + hints.For(cause.RefillOutage)
}

// OutageAcceptable reports whether operators may accept an outage. They may not if the nodes use a host program's Raft
// log, because the refill needs that log, and the log may itself need one of the keys.
func (f Facts) OutageAcceptable() bool { return !f.Hosted }

// awaitsRefill reports whether d still has the former DKEK, and that DKEK is not yet retired. A retired DKEK has a
// threshold of 0.
func (f Facts) awaitsRefill(d Device) bool { return f.Former.Threshold > 0 && d.KCV == f.Former.KCV }

// AfterRekeyDeal returns the facts as they would be after a new rekey has dealt its shares (step 1). The current DKEK
// has then become the former one. The new DKEK has no share files yet, and no key or backup is wrapped under it.
func (f Facts) AfterRekeyDeal() Facts {
	f.Former, f.RewrapDue = f.Current, true
	f.Current.KCV, f.Current.HasFiles = dkek.KCV{}, false // the new check value cannot be predicted
	f.Backup.UnderFormer, f.Backup.UnderCurrent = f.Backup.UnderCurrent, false
	return f
}

// Refills describes the remaining work in step 3 of a rekey, which loads the new DKEK into each device.
type Refills struct {
	// Software and Hardware are the working devices that have the former DKEK.
	Software, Hardware []Device
	// Unavailable describes the other devices that have the former DKEK, with a remedy for each.
	Unavailable []string
	// Failures and Loading list the reasons not to erase another device yet. A rekey stops for Failures. It waits for
	// those in Loading, which may resolve by themselves.
	Failures, Loading []string
}

// RefillOutages describes the outages that the remaining refills of a rekey would cause, each with its remedy.
func (f Facts) RefillOutages() (outages []string) {
	for _, d := range f.Devices {
		if outage := f.DescribeRefillOutage(d.Node); outage != "" {
			outages = append(outages, outage+": "+f.OutageRemedy())
		}
	}
	return outages
}

// PendingRefills returns the remaining work in step 3 of a rekey. It depends only on the DKEKs and the devices.
func (f Facts) PendingRefills() (r Refills) {
	var unresponsive []string
	for _, d := range f.Devices {
		switch {
		case !f.awaitsRefill(d):
			continue
		case !d.Responsive:
			unresponsive = append(unresponsive, d.Name)
		case d.LogUnwritable || !d.isWorking():
			r.Unavailable = append(r.Unavailable, d.describeProblem()+
				", so it cannot receive the new DKEK: "+hints.For(cause.DeviceBroken, d.Name))
		case d.isHardware():
			r.Hardware = append(r.Hardware, d)
		default:
			r.Software = append(r.Software, d)
		}
	}
	if unresponsive != nil {
		r.Unavailable = append(r.Unavailable, "members whose devices still have the former DKEK are not responding: "+
			strings.Join(unresponsive, ", ")+"; "+hints.For(cause.RefillMemberDown))
	}
	if r.Hardware != nil {
		r.Failures, r.Loading = f.describeUnfinishedRefills()
	}
	return r
}

// DescribeFailing describes the cards and tokens that fail to load keys even before their refills.
func (r Refills) DescribeFailing() (texts []string) {
	for _, d := range r.Hardware {
		if d.Loaded.Failed > 0 {
			texts = append(texts, fmt.Sprintf("the device of %s cannot load %s, so step 3 of the rekey will erase "+
				"no further device after this one: see that node's log for the cause, and fix it first",
				d.Name, d.describeFailedKeys()))
		}
	}
	return texts
}

// describeUnfinishedRefills describes the cards and tokens that were erased and do not have their keys back yet.
func (f Facts) describeUnfinishedRefills() (failures, loading []string) {
	for _, d := range f.Devices {
		switch {
		case !d.isHardware():
			// The device's refill erases nothing.
		case d.Responsive && (d.State == string(hsm.Blank) || d.State == string(hsm.SharesMissing)):
			failures = append(failures,
				fmt.Sprintf("the device of %s has no DKEK: %s", d.Name, hints.For(cause.RefillDeviceBlank, d.Name)))
		case d.KCV != f.Current.KCV:
			// The remaining cases concern only devices that have received the new DKEK.
		case !d.isWorking():
			loading = append(loading, fmt.Sprintf(
				"no further device is erased while one with the new DKEK does not work (%s): %s", d.describeProblem(),
				hints.For(cause.RefilledDeviceDown, d.Name)))
		case d.Loaded.Failed > 0:
			failures = append(failures, fmt.Sprintf("the device of %s has the new DKEK but could not load %s: %s",
				d.Name, d.describeFailedKeys(), hints.For(cause.KeysNotLoaded, d.Name)))
		case d.isLoading():
			loading = append(loading, fmt.Sprintf("%s is still loading its keys: %d of %d",
				d.Name, d.Loaded.Done, d.Loaded.Total-d.Loaded.Unable))
		}
	}
	return failures, loading
}

package safety

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// KeyClasses groups the key versions into classes. The versions in a class have the same key type, the same wrapping
// format (BlobKind), and the same working devices that hold them or can load them.
func (f Facts) KeyClasses() (classes []api.KeyClass) {
	compare := func(a, b api.KeyClass) int {
		return cmp.Or(cmp.Compare(a.Type, b.Type), cmp.Compare(a.BlobKind, b.BlobKind),
			slices.Compare(a.Nodes, b.Nodes))
	}
	for _, k := range f.Keys {
		class := api.KeyClass{Type: string(k.Type), BlobKind: k.BlobKind}
		for _, d := range f.Devices {
			// k is a group of key versions. canServe requires that the device could load them from their wrapped
			// keys. A device that already holds them counts even if it could not. That happens after a backup from
			// before a rekey is restored: the wrapped keys are then under an older DKEK than the device has.
			if d.canServe(k) || (d.isWorking() && d.holds(k)) {
				class.Nodes = append(class.Nodes, d.Node.String())
			}
		}
		i, found := slices.BinarySearchFunc(classes, class, compare)
		if !found {
			classes = slices.Insert(classes, i, class)
		}
		classes[i].Versions += k.Count
	}
	return classes
}

// unusableKeys states the consequence for keys that have no working device.
const unusableKeys = "those keys are unusable until the cluster has a suitable device again"

// describeUnsupportedKeys describes the key versions whose type or wrapping format a member's device does not support,
// and which of them are unusable as a result. It returns "" if there are none, or if the device's key types are
// unknown.
func describeUnsupportedKeys(st *api.Status, node string) string {
	d := deviceOf(st, node)
	unsupported := slices.DeleteFunc(slices.Clone(st.KeyClasses),
		func(class api.KeyClass) bool { return canHold(d, class) })
	if len(unsupported) == 0 || len(d.Types) == 0 {
		return ""
	}
	text := fmt.Sprintf("the device of %s cannot hold %s", d.Name, describeClasses(unsupported))
	if unserved := unservedClasses(unsupported); unserved != nil {
		text += fmt.Sprintf(", and no other working device can use %d of them: %s",
			countVersions(unserved), unusableKeys)
	}
	return text
}

// SoleDeviceWarning returns a warning if a key that enters the cluster at the given node would have no other eligible
// device, and otherwise "". Another device is eligible if it supports keyType and shares a wrapping format with the
// node's device, or if its key types are unknown (nil).
//
// There is no warning if the cluster has a single device, or if the key types of the node's own device are unknown.
func SoleDeviceWarning(st *api.Status, node, keyType string) string {
	importer := deviceOf(st, node)
	isAlternative := func(d api.Device) bool {
		supportsFormat := func(kind string) bool { return canHold(d, api.KeyClass{Type: keyType, BlobKind: kind}) }
		return d.Node != node && (d.Types == nil || slices.ContainsFunc(importer.BlobKinds, supportsFormat))
	}
	if len(st.Devices) < 2 || importer.Types == nil || slices.ContainsFunc(st.Devices, isAlternative) {
		return ""
	}
	return fmt.Sprintf("only the device of %s can hold these keys of type %s: if it fails, they are unusable "+
		"until a device of the same kind replaces it", importer.Name, keyType)
}

func canHold(d api.Device, class api.KeyClass) bool {
	return slices.Contains(d.Types, class.Type) && slices.Contains(d.BlobKinds, class.BlobKind)
}

// deviceOf returns the device of the member with the given ID, or the zero value if there is none.
func deviceOf(st *api.Status, node string) api.Device {
	if i := slices.IndexFunc(st.Devices, func(d api.Device) bool { return d.Node == node }); i >= 0 {
		return st.Devices[i]
	}
	return api.Device{}
}

func countVersions(classes []api.KeyClass) (count int) {
	for _, class := range classes {
		count += class.Versions
	}
	return count
}

func describeClasses(classes []api.KeyClass) string {
	var types, formats []string
	for _, class := range classes {
		types, formats = append(types, class.Type), append(formats, class.BlobKind)
	}
	return fmt.Sprintf("%s (%s; wrapped for %s)",
		words.Count(countVersions(classes), "key version"), list(distinct(types)), list(distinct(formats)))
}

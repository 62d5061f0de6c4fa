package hints

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// A former device is one that left the cluster while it held the DKEK, so it may still be able to unwrap keys. The
// operators are advised to wipe it, and to record that with nodectl device retire. The device may however hold the
// only copy of a key, so the hints in this file also state what to check first.

// UnlistedDevices is the argument of nodectl device retire that selects the former devices of which the cluster has
// only a count, and no serial numbers.
const UnlistedDevices = "unlisted"

// SecondCluster is the advice while members that a recovery declared lost still run. They may form a second cluster,
// with keys that the recovered cluster does not have.
const SecondCluster = `do not wipe any device, and see "If the lost nodes return" in docs/repair/restore.md`

// RescueFirst replaces the advice to wipe a device that may belong to such a second cluster.
const RescueFirst = "first rescue the keys that exist in only one of the two clusters; until then, " + SecondCluster

// RetireOrKeep returns the advice for a former device. If wiping the device could lose data, the advice starts with
// the warning of [BeforeWiping], and also explains how to keep the device.
func RetireOrKeep(kind, serial, onlyCopies string) string {
	caution := BeforeWiping(kind, onlyCopies)
	if caution == "" {
		return For(cause.DeviceLeft, words.ShellQuote(serial))
	}
	return caution + For(cause.DeviceLeftWithData, words.ShellQuote(serial))
}

// BeforeWipingInherited must precede advice to wipe a device of the cluster that a new one has replaced.
const BeforeWipingInherited = "a device of the previous cluster may hold keys that are newer than the backup, " +
	"so first check that this cluster is not a rehearsal, and that no key is missing"

// BeforeWiping returns the text that must precede any advice to wipe or destroy a device. onlyCopies describes the
// objects in the device of which the cluster has no copy, as the device's node last reported them.
//
// The result is empty for a software device without such objects. Hardware always needs a check: its owner may have
// stored objects after the last report, and nodes do not report objects below command version 13.
func BeforeWiping(kind, onlyCopies string) (caution string) {
	if onlyCopies != "" {
		caution = "at its node's last report, the device held " + onlyCopies + ", of which the cluster had no copy; "
	}
	if !devicekind.Named(kind).Software {
		return caution + For(cause.DeviceMayHoldData) + ", and only then "
	}
	if caution != "" {
		caution += "check that each object is saved or not needed, and only then "
	}
	return caution
}

// FormatObjects lists quarantined objects by type and label. Labels are untrusted, so they are quoted. Objects that do
// not fit into limit bytes are only counted.
func FormatObjects(objects []api.AsideObject, limit int) string {
	const reserved = len(", and 9999999999 more")
	var names []string
	for i, o := range objects {
		name := fmt.Sprintf("%.64s %q", cmp.Or(o.Type, "object of unknown type"), o.Label)
		limit -= len(name) + len(", ")
		if limit < reserved {
			names = append(names, fmt.Sprintf("and %d more", len(objects)-i))
			break
		}
		names = append(names, name)
	}
	return strings.Join(names, ", ")
}

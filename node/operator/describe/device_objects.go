package describe

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// ObjectInSlot names the object that a deletion in a slot would erase, and explains whether a copy of it exists.
// Besides the cluster's own keys, a device can hold quarantined objects (d.Aside) and [ForeignCopies] (d.Copies).
func ObjectInSlot(d api.DeviceDetails, slot uint32) string {
	inSlot := func(o api.AsideObject) bool { return o.Slot == slot }
	name := func(o api.AsideObject) string { return hints.FormatObjects([]api.AsideObject{o}, fsm.MaxOnlyCopiesLen) }
	if i := slices.IndexFunc(d.Aside, inSlot); i >= 0 {
		return name(d.Aside[i]) + ", of which the cluster has no copy"
	}
	if i := slices.IndexFunc(d.Copies, inSlot); i >= 0 {
		if d.Copies[i].Type == "certificate" {
			return name(d.Copies[i]) + ", of which the cluster has only a renewed version"
		}
		return name(d.Copies[i]) + ", another program's copy of one of the cluster's keys"
	}
	return "an object that the node does not currently list"
}

// QuarantinedObjects names the quarantined objects in a device, or returns "" if there are none.
func QuarantinedObjects(d api.DeviceDetails) string {
	names := hints.FormatObjects(d.Aside, fsm.MaxOnlyCopiesLen)
	if d.MoreAside > 0 {
		names += fmt.Sprintf(" (%d in all)", len(d.Aside)+d.MoreAside)
	}
	return names
}

// ForeignCopies names the copies of the cluster's keys that other programs have in a device, and their certificates if
// the cluster has renewed them. It returns "" if there are none. Erasing these objects loses no key, but it does lose
// the labels and IDs by which those programs find the keys.
func ForeignCopies(d api.DeviceDetails) string {
	return hints.FormatObjects(d.Copies, fsm.MaxOnlyCopiesLen)
}

// RekeyErasureWarning returns a warning that names the [ForeignCopies] in a card or token, or "" if there are none.
// It also returns "" if the query fails, since the check before a rekey already reports nodes that do not respond.
func RekeyErasureWarning(ctx context.Context, c *client.Client, device api.Device) string {
	// Silent means that the device's node is not responding.
	if device.Node == "" || device.Silent || devicekind.Named(device.Kind).Software {
		return ""
	}
	d, err := c.DeviceInfo(ctx, api.DeviceQuery{Node: device.Node})
	if err != nil || len(d.Copies) == 0 {
		return ""
	}
	return fmt.Sprintf("the rekey erases another program's objects in the device of %s, "+
		"and restores their keys with different labels and IDs, without certificates: %s; "+
		"programs that use this device directly may need to be reconfigured",
		device.Name, ForeignCopies(d))
}

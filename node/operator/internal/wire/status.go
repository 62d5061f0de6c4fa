// Package wire reads and compares the values that nodes send. It sends no request, and verifies nothing.
package wire

import (
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func IsMember(st api.Status, id string) bool {
	return slices.ContainsFunc(st.Members, func(m api.Member) bool { return m.ID == id })
}

// DeviceOf returns the device of a member, or zero.
func DeviceOf(st api.Status, id string) api.Device {
	return FirstOf(st.Devices, func(d api.Device) bool { return d.Node == id })
}

// LastDeviceOf returns the last device that left with the DKEK from the member with this ID or name, or zero.
func LastDeviceOf(st api.Status, member string) (last api.FormerDevice) {
	for _, d := range st.DKEK.FormerDevices {
		if (d.Node == member || d.Name == member) && d.Index > last.Index {
			last = d
		}
	}
	return last
}

func IsFilled(st api.Status, id string) bool {
	d := DeviceOf(st, id)
	return d.KCV == st.DKEK.KCV && d.State == string(hsm.Ready)
}

// RekeyIsPast reports whether the replacement of a DKEK has finished a step.
func RekeyIsPast(st api.Status, former, step string) bool {
	order := []string{api.RekeyDeal, api.RekeyRewrap, api.RekeyRefill, api.RekeyDrop, api.RekeyRetire, api.RekeyDone}
	now := st.DKEK.Rekey
	return now != nil && now.FormerKCV == former && slices.Index(order, now.Step) > slices.Index(order, step)
}

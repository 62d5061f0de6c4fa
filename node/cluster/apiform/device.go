package apiform

import (
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Device converts the device that member m has reported. keys is the number of key versions in the device.
func Device(m *fsm.Member, keys int) api.Device {
	d := m.Device
	wire := api.Device{
		Node: m.ID.String(), Name: m.Name, Kind: d.Kind, Serial: d.Serial, State: d.State,
		Slots: int(d.Slots), Keys: keys, Weakness: d.Weakness, Combines: d.Combines,
		BlobKinds: slices.Clone(d.BlobKinds), OnlyCopies: d.OnlyCopies,
	}
	if d.KCV != (dkek.KCV{}) {
		wire.KCV = d.KCV.String()
	}
	for _, keyType := range d.Types {
		wire.Types = append(wire.Types, string(keyType))
	}
	return wire
}

// FormerDevices converts the records of the devices that held a DKEK (device key encryption key) when they left the
// cluster.
func FormerDevices(view *fsm.View) (devices []api.FormerDevice) {
	for d := range view.FormerDevices() {
		wire := api.FormerDevice{
			Serial: d.Serial, Kind: d.Kind, Name: d.Name, KCV: d.KCV.String(),
			Index: d.Index, Open: d.Open, Lost: d.Lost, Kept: d.Kept, OnlyCopies: d.OnlyCopies,
		}
		if d.Time != 0 {
			wire.Left = time.UnixMilli(d.Time).UTC()
		}
		// The device may hold a newer DKEK than the one that it reported, which Exposure determines from the state.
		// In that case, return the key check values (KCVs) of both.
		if presumedKCV := d.Exposure(view).KCV; presumedKCV != d.KCV {
			wire.KCV, wire.ReportedKCV = presumedKCV.String(), d.KCV.String()
		}
		if d.Node != (dkek.NodeID{}) {
			wire.Node = d.Node.String()
		}
		devices = append(devices, wire)
	}
	return devices
}

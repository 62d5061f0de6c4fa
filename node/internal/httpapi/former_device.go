package httpapi

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
)

// A former device is one that left the cluster while it still had a DKEK, with which it can unwrap keys.
// The replicated state lists these devices. If the list is full, one overflow row without a serial
// number counts the rest.
//
// A device is unresolved until an operator records it as wiped, destroyed or lost. A row's field Open counts
// its unresolved devices. An operator can also record that a device is kept, that is, deliberately stored
// without being wiped. The fields Lost and Kept hold the operator's reason, and are otherwise empty.

// retireDevice records what became of a former device: it was wiped or destroyed, is kept, or is lost.
// With q.KCV, the check value of its DKEK, a lost device does not have to be in the list.
func retireDevice(ctx context.Context, r *request, q *api.RetireRequest) (api.Ack, error) {
	var body fsm.Body = &fsm.DeviceRetire{Serial: q.Serial, Index: q.Index, Lost: q.Lost, Reason: q.Reason}
	if q.Kept {
		if q.Lost || q.KCV != "" {
			return api.Ack{}, local.Malformed("kept cannot be combined with lost or kcv")
		}
		body = &fsm.DeviceKeep{Serial: q.Serial, Index: q.Index, Reason: q.Reason}
	}
	if q.KCV != "" {
		kcv, err := dkek.ParseKCV(q.KCV)
		if err != nil || !q.Lost {
			return api.Ack{}, local.Malformed("kcv must be 16 hexadecimal digits (the DKEK's key check value). " +
				"Specify it only for a lost device")
		}
		body = &fsm.DeviceLost{Serial: q.Serial, KCV: kcv, Reason: q.Reason}
	}

	if err := r.propose(ctx, body); err != nil {
		return api.Ack{}, err
	}
	return api.Ack{Index: r.view.Index()}, nil
}

// formerDeviceWarnings warns of devices that left with the current DKEK or a former one. A lost device
// is reported as a weakness for as long as it may be able to unwrap a key version that has not been
// destroyed.
func (s *Server) formerDeviceWarnings(w *warnings, view *fsm.View, status *api.Status) {
	for d := range view.FormerDevices() {
		exposure := d.Exposure(view) // which DKEK the device is assumed to have, and what it can unwrap
		whichDKEK := "the DKEK"
		if exposure.Replaced {
			whichDKEK = "a former DKEK"
		}

		subject := fmt.Sprintf("device %s %s, last used by %s,", d.Kind, d.Serial, d.Name)
		if d.Name == "" {
			subject = "device " + d.Serial
		}
		lostWithKeys := d.Lost != "" && exposure.OpensKeys
		switch {
		case d.Serial == "": // the overflow row
			subject = "an unlisted device"
			w.addIf(api.TopicFormerDevice, d.Open > 0,
				"%s left the cluster with the DKEK while the list of former devices was full: %s. For each, %s",
				words.Count(int(d.Open), "more device"), hints.For(cause.DevicesUnlisted), s.wipeAdvice(d, status))
		case d.Kept != "":
			// Warn for as long as the device's DKEK is in use: either it has not been replaced, or it is the former
			// DKEK of a rekey that has yet to wrap all keys under the new one.
			wrapsKeys := !exposure.Replaced || (view.IsFormer(exposure.KCV) && view.RewrapDue())
			w.addIf(api.TopicFormerDevice, wrapsKeys, "%s is kept (%s) and still has %s: store it as safely as the "+
				"share files until a rekey has replaced that DKEK (docs/tasks/rekey.md)", subject, d.Kept, whichDKEK)
		case lostWithKeys:
			// The device gets only the warning below, even if it is also unresolved. That happens after the
			// restore of a backup in which a member still has the device, which then leaves a second time.
		default:
			w.addIf(api.TopicFormerDevice, d.Open > 0,
				"%s still has %s: %s", subject, whichDKEK, s.wipeAdvice(d, status))
		}
		w.addIf(api.TopicWeakness, lostWithKeys, "%s is lost with %s %v (%s): %s",
			subject, whichDKEK, exposure.KCV, d.Lost, lostDeviceRemedy(view, d, exposure))
	}
}

// lostDeviceRemedy returns advice on how to protect the keys from whoever has the lost device d.
func lostDeviceRemedy(view *fsm.View, d *fsm.FormerDevice, exposure fsm.Exposure) string {
	remedy := "replace the DKEK and rotate the keys, see docs/repair/stolen.md"
	if exposure.Replaced {
		remedy = hints.For(cause.OldKeysExposed)
	} else if exposure.KCV != d.KCV {
		// The DKEK on record has been replaced, but the device may have received a newer one.
		remedy = fmt.Sprintf("it last reported DKEK %v, but may have received a newer one since: "+
			"replace the DKEK again and rotate the keys, see docs/repair/stolen.md", d.KCV)
	}
	for m := range view.Members() {
		if d.Serial != "" && m.Device != nil && m.Device.Serial == d.Serial {
			remedy = m.Name + " still uses this device, so a rekey would give it the new DKEK too: " +
				"replace that device or node first; " + remedy
		}
	}
	return remedy
}

// wipeAdvice returns what to do about a former device.
//
// Members that a recovery declared lost may have continued to run as a second cluster. A device of the other
// cluster may have the only copy of an acknowledged key, so the advice is then to rescue the keys first.
// That applies if this node is fenced (it has learnt that it was itself declared lost), or if a lost member
// that may have the device is still running.
func (s *Server) wipeAdvice(d *fsm.FormerDevice, status *api.Status) string {
	unlisted := d.Serial == "" // the overflow row counts the devices of any member
	mayHaveDevice := func(m recovery.RunningLostMember) bool { return unlisted || m.ID == d.Node }
	if s.node.FencedErr() != nil || slices.ContainsFunc(s.parts.Fencer.RunningLostMembers(), mayHaveDevice) {
		return hints.RescueFirst
	}
	if advice := safety.KeepDevicesAdvice(status); advice != "" {
		return advice
	}
	if unlisted {
		return hints.For(cause.DeviceLeft, hints.UnlistedDevices)
	}

	// TableInherited has rows only in a cluster that was rebuilt from the backup of a previous one. If the
	// device's node has never been a member here, the device may come from that previous cluster, and may
	// hold keys that are newer than the backup.
	advice := hints.RetireOrKeep(d.Kind, d.Serial, d.OnlyCopies)
	view := s.node.View()
	_, isMember := view.Member(d.Node)
	_, wasMember := view.Removed(d.Node)
	if view.Count(fsm.TableInherited) > 0 && !isMember && !wasMember {
		return hints.BeforeWipingInherited + "; then " + advice
	}
	return advice
}

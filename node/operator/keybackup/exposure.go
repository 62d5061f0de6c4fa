package keybackup

// An import copies keys from one cluster's backup into a target cluster. The keys are wrapped under a DKEK (device key
// encryption key), which is identified by its key check value (KCV). This file carries over what the backup records
// about exposure, that is, the ways in which an outsider might obtain a key:
//
//   - A former device left the backup's cluster with a DKEK. An operator may since have recorded it as lost, or as
//     kept by its owner without being wiped.
//   - A weak version is known to be guessable.
//   - A version that is "older than the DKEK" was once wrapped under a former DKEK, so that DKEK and a backup from its
//     time still reveal the version.

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

func (im *importer) warn(format string, args ...any) {
	im.report.Warnings = append(im.report.Warnings, fmt.Sprintf(format, args...))
}

// importFormerDevices warns about the devices that left the backup's cluster and may be able to unwrap its keys, and
// records in the target cluster those that are lost according to unrestricted, the state without any later backup's
// changes. It also warns if the target's DKEK was being replaced.
// It runs before the first key is imported, so that an interrupted import leaves no key without these warnings.
func (im *importer) importFormerDevices(ctx context.Context, unrestricted *fsm.View) error {
	// This is true if the backup was taken during a rekey, and the target cluster has the DKEK from before that rekey.
	hasFormerDKEK := im.backup.IsFormer(im.clusterKCV)
	if hasFormerDKEK {
		im.warn("this cluster uses the DKEK %v, which the former cluster was replacing. If that DKEK was stolen, "+
			"every key here is at risk, including new ones: %s", im.clusterKCV, hints.For(cause.ImportDKEKExposed))
	}

	ownLosses := map[string]*fsm.FormerDevice{} // by serial number
	for d := range unrestricted.FormerDevices() {
		if d.Lost != "" {
			ownLosses[d.Serial] = d
		}
	}
	for d := range im.backup.FormerDevices() {
		source := im.backup
		own, isOwnLoss := ownLosses[d.Serial]
		if isOwnLoss {
			d, source = own, unrestricted
		}
		exposure := d.Exposure(source)
		if !exposure.OpensKeys {
			continue // the device's DKEK unwraps no remaining key
		}
		name, deviceKCV := cmp.Or(d.Serial, "(unknown serial number)"), exposure.KCV
		if source.IsFormer(im.clusterKCV) {
			deviceKCV = im.clusterKCV // assume the worst: that the device has the target cluster's DKEK
		}
		// Kept and Lost are the reasons that an operator recorded, if any. Only a loss is carried over.
		switch {
		case d.Lost == "" && im.isMembersDevice(d):
			continue // for example, the backup is from an abandoned recovery that declared this member lost
		case d.Lost == "" && im.isOwnBackup() && im.listsFormerDevice(d):
			continue // the status advises on the device, and knows whether it is still needed
		case d.Kept != "":
			im.warn("device %s left the former cluster with the DKEK %v, and is recorded as kept (%s); "+
				"it can still decrypt keys from a backup, so store it securely",
				name, deviceKCV, d.Kept)
			continue
		case d.Lost == "":
			im.warn("device %s left the former cluster with the DKEK %v, and nobody recorded what became of it: "+
				"%swipe it, or see docs/repair/stolen.md", name, deviceKCV, hints.BeforeWiping(d.Kind, d.OnlyCopies))
			continue
		case !isOwnLoss: // the later backup may be forged
			im.warn("device %s is lost according to a later backup (%s): %s", name, d.Lost,
				hints.For(cause.LossInLaterBackup, words.ShellQuote(d.Serial), deviceKCV))
			continue
		case deviceKCV == im.clusterKCV:
			im.warn("device %s is lost and contains this cluster's DKEK (%s): "+
				"replace the DKEK, then rotate the keys (docs/repair/stolen.md)", name, d.Lost)
		default:
			im.warn("device %s is lost and contains the former DKEK %v (%s): "+
				"rotate the keys that predate the current DKEK",
				name, deviceKCV, d.Lost)
		}
		loss := api.RetireRequest{Serial: d.Serial, KCV: deviceKCV.String(), Lost: true, Reason: d.Lost}
		if err := im.recordLoss(ctx, loss); err != nil {
			return fmt.Errorf("record device %s as lost: %w", name, err)
		}
	}
	return nil
}

// isMembersDevice reports whether a device that left the backup's cluster belongs to a member of the target cluster.
// If either serial number is unknown, as for a member that has not reported its device, the members' IDs decide.
func (im *importer) isMembersDevice(former *fsm.FormerDevice) bool {
	stillAttached := slices.ContainsFunc(im.status.Members,
		func(m api.Member) bool { return m.ID == former.Node.String() })
	for _, d := range im.status.Devices {
		if d.Serial == "" || former.Serial == "" {
			continue
		}
		if d.Serial == former.Serial {
			return true
		}
		if d.Node == former.Node.String() {
			stillAttached = false // the member has another device now
		}
	}
	return stillAttached
}

// listsFormerDevice reports whether the target cluster has its own record of the former device.
func (im *importer) listsFormerDevice(former *fsm.FormerDevice) bool {
	return slices.ContainsFunc(im.status.DKEK.FormerDevices,
		func(d api.FormerDevice) bool { return d.Serial == former.Serial })
}

// recordLoss records a lost device unless the cluster already lists it.
func (im *importer) recordLoss(ctx context.Context, q api.RetireRequest) error {
	if slices.ContainsFunc(im.status.DKEK.FormerDevices, func(d api.FormerDevice) bool {
		return d.Serial == q.Serial && d.KCV == q.KCV && d.Lost != ""
	}) {
		return nil
	}
	return im.call(ctx, api.DeviceRetire, q, new(api.Ack))
}

// noteExposure adds a note if the backup's version v, which the cluster has as target, is weak, heavily used, or older
// than the DKEK. It is also called for versions that were imported earlier, so that a repeated import does not hide
// the risk.
func (im *importer) noteExposure(name string, v *fsm.Version, target api.KeyVersion) {
	if target.Gone() {
		return
	}
	if v.Weak != "" {
		im.addNote(name, v.N, "the backup marks this key as weak: replace it")
	}
	if im.backup.EncryptionCount(v.Ref()).Count >= fsm.WarnAtEncryptions {
		im.addNote(name, v.N, "this version has used much of the 2^32 encryptions that AES-GCM permits, "+
			"and the count starts again here: encrypt only with a newer version")
	}
	if target.Older {
		im.addNote(name, v.N,
			"a former DKEK can decrypt this key from an old backup: if that DKEK was stolen, rotate the key")
	} else if im.backup.IsOlder(v) {
		// Only the backup marks the version as older, for example because the target could not yet record that
		// when the version was imported.
		im.addNote(name, v.N, "a former DKEK can decrypt this key from an old backup, %s",
			hints.For(cause.ImportOlderUnmarked))
	}
}

package keybackup

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

func (im *importer) warn(format string, args ...any) {
	im.report.Warnings = append(im.report.Warnings, fmt.Sprintf(format, args...))
}

// canRecordExposure reports whether the cluster can record lost devices, and versions that are older or weak.
func (im *importer) canRecordExposure() bool { return im.status.CommandVersion >= fsm.ExposureSince }

// reportFormerDevices reports the former devices of the backup that give its keys, and records the lost ones in the cluster.
// It runs before the first key is imported, so that an interrupted import leaves no key without that warning.
func (im *importer) reportFormerDevices(ctx context.Context) error {
	wasReplaced := im.view.IsFormer(im.kcv)
	if wasReplaced {
		im.warn("this cluster has the DKEK %v, which the former cluster was replacing. If it was stolen, it gives every key here, "+
			"also new ones: replace it with nodectl dkek rekey, and rotate the keys only then", im.kcv)
	}
	for d := range im.view.FormerDevices() {
		e, name := d.Exposure(im.view), cmp.Or(d.Serial, "without a listed serial")
		if !e.OpensKeys {
			continue
		}
		if wasReplaced {
			e.KCV = im.kcv
		}
		switch {
		case d.Kept != "":
			im.warn("device %s left the former cluster with the DKEK %v, and is kept (%s)", name, e.KCV, d.Kept)
			continue
		case d.Lost == "":
			im.warn("device %s left the former cluster with the DKEK %v, and nobody recorded what became of it: "+
				"%swipe it, or see docs/repair/stolen.md", name, e.KCV, hints.BeforeWiping(d.Kind, d.OnlyCopies))
			continue
		case e.KCV == im.kcv:
			im.warn("device %s is lost with the DKEK of this cluster (%s): replace the DKEK and rotate the keys, see docs/repair/stolen.md", name, d.Lost)
		default:
			im.warn("device %s is lost with the former DKEK %v (%s): rotate the keys that are older than the DKEK", name, e.KCV, d.Lost)
		}
		if err := im.recordLoss(ctx, api.RetireRequest{Serial: d.Serial, KCV: e.KCV.String(), Lost: true, Reason: d.Lost}); err != nil {
			return fmt.Errorf("the lost device %s: %w", name, err)
		}
	}
	return nil
}

func (im *importer) recordLoss(ctx context.Context, q api.RetireRequest) error {
	if slices.ContainsFunc(im.status.DKEK.FormerDevices, func(d api.FormerDevice) bool { return d.Serial == q.Serial && d.KCV == q.KCV && d.Lost != "" }) {
		return nil
	}
	if !im.canRecordExposure() {
		im.warn("the status of this cluster will not show that loss: run nodectl cluster upgrade, and then import again")
		return nil
	}
	return im.call(ctx, api.DeviceRetire, q, new(api.Ack))
}

// noteExposure names a version that must be replaced. It does so at every import, so that a repeated one looks no better than the first.
func (im *importer) noteExposure(name string, v *fsm.Version, target api.KeyVersion) {
	if target.Gone() {
		return
	}
	if v.Weak != "" {
		im.note(name, v.N, "it was known to be weak: replace it")
	}
	if target.Older {
		im.note(name, v.N, "it is older than the DKEK, so a former DKEK and an old backup give it: after a theft, rotate the key")
	} else if im.view.IsOlder(v) {
		im.note(name, v.N, "a former DKEK and an old backup give it, and nodectl key list --older does not show that here: after a theft, rotate the key")
	}
}

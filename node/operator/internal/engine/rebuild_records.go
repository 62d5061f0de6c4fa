package engine

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// InheritedRecords are the facts about the previous cluster that a rebuild copies from the caller's backup to the new
// cluster, such as removed clients, former devices and destroyed key versions.
type InheritedRecords struct {
	Batches [][]byte              // all records, encoded in one batch for each request
	Access  []fsm.InheritedRecord // the records of the devices and files that provide access to a DKEK
	LeftOut map[string]bool       // the live key versions that are not imported, by [api.KeyVersion.Imported]
}

// sendRecords uploads the plan's inherited records, unless the cluster already has exactly those. It runs before each
// attempt to complete the rebuild.
//
// The records are sent only after the keys are imported. Otherwise a device would have to compare each imported
// symmetric key with every key that the records list as destroyed.
func (r *Run) sendRecords(ctx context.Context, step *plan.Step) error {
	planned := plan.FindTerms[*plan.Import](r.plan.Steps).Records
	if planned == nil {
		return nil
	}
	present, err := r.Client.ClusterInheritance(ctx)
	if err != nil || present.Digest == planned.Digest {
		return err
	}
	// A leading empty batch makes the cluster discard the records of any earlier plan for this rebuild.
	batches, lastProgress := append([][]byte{nil}, r.plan.Backup.Records.Batches...), time.Now()
	for i, batch := range batches {
		if _, err := r.Client.ClusterInherit(ctx, api.InheritRequest{Batch: batch}); err != nil {
			return err
		}
		if time.Since(lastProgress) > PostInterval {
			lastProgress = time.Now()
			r.reportProgress(fmt.Sprintf("%s: %d of %d batches of records sent", step, i, len(batches)-1))
		}
	}
	return nil
}

// inheritedAccess returns the files and former devices that the new cluster's status will show after the rebuild.
// A device that a new member reuses does not count as a former device, unless it was recorded as lost.
func (p *ReviewedPlan) inheritedAccess() (files []api.DKEKFiles, devices []api.FormerDevice) {
	if s := plan.FindTerms[*plan.Import](p.Steps); s == nil || s.Records == nil {
		return nil, nil
	}
	for _, record := range p.Backup.Records.Access {
		d := record.Device
		reuses := func(m plandoc.Member) bool { return d.Serial != "" && m.DeviceSerial == d.Serial }
		if d == nil { // the record describes the files of an escrow or export
			files = append(files, apiform.DKEKFiles(*record.Files, p.Steps[0].Operators))
		} else if d.Lost != "" || !slices.ContainsFunc(p.Doc.Members, reuses) {
			device := api.FormerDevice{Serial: d.Serial, Name: d.Name, KCV: d.KCV.String(), Lost: d.Lost}
			devices = append(devices, device)
		}
	}
	return files, devices
}

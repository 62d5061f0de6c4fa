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

// InheritedRecords are the records for the new cluster to inherit, as derived from the caller's copy of the backup.
type InheritedRecords struct {
	Batches [][]byte              // see [fsm.Inheritance]
	Access  []fsm.InheritedRecord // the records of devices and files, for the forecast
	LeftOut map[string]bool       // see gate.Gate.LeftOut
}

// sendRecords uploads the plan's inherited records, unless the cluster already has exactly those. It runs before each
// attempt to complete the rebuild. The records are sent after the keys are imported, because a device compares each
// imported symmetric key with every key that is recorded as destroyed.
func (r *Run) sendRecords(ctx context.Context, step *plan.Step) error {
	planned := plan.FindTerms[*plan.Import](r.plan.Steps).Records
	if planned == nil {
		return nil
	}
	present, err := r.Client.ClusterInheritance(ctx)
	if err != nil || present.Digest == planned.Digest {
		return err
	}
	// The empty batch discards what an earlier plan with other flags has sent.
	batches, reported := append([][]byte{nil}, r.plan.Backup.Records.Batches...), time.Now()
	for i, batch := range batches {
		if _, err := r.Client.ClusterInherit(ctx, api.InheritRequest{Batch: batch}); err != nil {
			return err
		}
		if time.Since(reported) > PostInterval {
			reported = time.Now()
			r.reportProgress(fmt.Sprintf("%s: %d of %d batches of records sent", step, i, len(batches)-1))
		}
	}
	return nil
}

// inheritedAccess returns the files and former devices that the new cluster's status will show after the rebuild.
func (p *ReviewedPlan) inheritedAccess() (files []api.DKEKFiles, devices []api.FormerDevice) {
	if s := plan.FindTerms[*plan.Import](p.Steps); s == nil || s.Records == nil {
		return nil, nil
	}
	for _, record := range p.Backup.Records.Access {
		d := record.Device
		reuses := func(m plandoc.Member) bool { return d.Serial != "" && m.DeviceSerial == d.Serial }
		if d == nil {
			files = append(files, apiform.DKEKFiles(*record.Files, p.Steps[0].Operators))
		} else if d.Lost != "" || !slices.ContainsFunc(p.Doc.Members, reuses) {
			device := api.FormerDevice{Serial: d.Serial, Name: d.Name, KCV: d.KCV.String(), Lost: d.Lost}
			devices = append(devices, device)
		}
	}
	return files, devices
}

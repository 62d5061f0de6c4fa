package draft

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A rebuilt cluster inherits the lost cluster's records of destroyed key versions, of removed operators, members and
// clients, and of the devices and files that may hold a DKEK. This file derives those records from the backup.

// maxRemovedClients is the number of client removals that the replicated state retains.
const maxRemovedClients = 10 * fsm.MaxClients

// addRecords derives the records that the new cluster inherits, and adds their digest to the import step. Every
// operator must get the same records, so they depend only on the backup, the escrow and the flags.
// checkValue identifies the DKEK that the rebuild imports.
func (r *rebuilder) addRecords(keys *backupKeys, checkValue string, escrowFile []byte) error {
	kcv, _ := dkek.ParseKCV(checkValue) // scanKeys has checked it
	view := r.backup.State
	// The lost cluster's last operators are recorded with the removed ones, because the rebuild may leave some out.
	identities := []fsm.InheritedRecord{{Origin: view.OriginID()}}
	for _, o := range slices.Concat(view.RemovedOperators(), r.oldCluster.Operators.Operators) {
		identities = append(identities, fsm.InheritedRecord{Operator: &o})
	}
	for _, key := range view.RemovedNodeKeys() {
		identities = append(identities, fsm.InheritedRecord{RemovedMember: key})
	}
	grants, removals := r.clientRecords()
	devices, files := r.deviceRecords(kcv), r.fileRecords(kcv, escrowFile)

	all, err := fsm.NewInheritance(slices.Concat(keys.destroyed, identities, grants, removals, devices, files))
	r.local.Records = engine.InheritedRecords{
		Batches: all.Batches, Access: slices.Concat(devices, files), LeftOut: keys.leftOut,
	}
	keys.importStep.Records = &plan.Records{
		Digest: all.Digest.String(), Destroyed: len(keys.destroyed), Devices: len(devices), Files: len(files),
		Clients: len(view.RemovedClients()) + len(slices.Compact(slices.Sorted(slices.Values(r.WithoutClients)))),
		Keys:    len(view.RemovedOperators()) + len(view.RemovedNodeKeys()),
	}
	return err
}

// clientRecords returns the records of who granted each client its access, and of client removals. Every client in the
// backup gets a removal record, which takes effect only if the client is missing when the rebuild completes. This
// covers every reason for leaving a client out, including an expiry between two operators' drafts.
func (r *rebuilder) clientRecords() (grants, removals []fsm.InheritedRecord) {
	removed := r.backup.State.RemovedClients()
	slices.SortStableFunc(removed, func(a, b *fsm.RemovedClient) int { return cmp.Compare(a.Index, b.Index) })
	for c := range r.backup.State.Clients() {
		// A login (a client that presents JWTs) is identified by the hash of the settings with which it was added.
		// The rebuild adds it with its latest settings, so its fingerprint changes if those were edited. If the
		// operators exclude such a login (WithoutClients), both fingerprints are recorded as removed.
		current := c.Fingerprint
		if c.Login != nil {
			current = c.Login.Fingerprint()
		}
		removed = append(removed, &fsm.RemovedClient{Fingerprint: current, Name: c.Name})
		if current != c.Fingerprint && slices.Contains(r.WithoutClients, c.Name) {
			removed = append(removed, &fsm.RemovedClient{Fingerprint: c.Fingerprint, Name: c.Name})
		}
		if c.Acts != (fsm.ClientActs{}) { // Acts records who added the client and who granted its permissions
			grants = append(grants, fsm.InheritedRecord{Grant: &fsm.InheritedGrant{Client: current, Acts: c.Acts}})
		}
	}
	// Retain only the newest removals. The new cluster records them all at one log index, so it could not determine
	// which are the oldest to evict.
	for _, c := range removed[max(0, len(removed)-maxRemovedClients):] {
		removals = append(removals, fsm.InheritedRecord{RemovedClient: c})
	}
	return grants, removals
}

// deviceRecords returns a record for each former device in the backup, which is a device that left the lost cluster.
// The members' devices that are not blank become former devices too, and are assumed to still hold the DKEK kcv.
func (r *rebuilder) deviceRecords(kcv dkek.KCV) (records []fsm.InheritedRecord) {
	view := r.backup.State
	for former := range view.FormerDevices() {
		// exposure identifies the DKEK that the device is presumed to have, and whether a rekey has replaced it.
		d, exposure := *former, former.Exposure(view)
		if d.Name != "" { // the suffix distinguishes the member from a new node of the same name
			d.Name = strings.TrimSuffix(d.Name, wire.PreviousMemberSuffix) + wire.PreviousMemberSuffix
		}
		d.KCV = exposure.KCV
		if !exposure.Replaced {
			// The device's DKEK was still in use. During a rekey two are in use, so assume that it has kcv.
			d.KCV = kcv
		}
		if d.KCV != kcv {
			// The device has an old, replaced DKEK. Clear its member ID to preserve that fact. After a restore or
			// recovery, the cluster assumes that a device with a member ID may have a newer DKEK than recorded,
			// because the log entries that provisioned it may have been discarded.
			d.Node = dkek.NodeID{}
		}
		records = append(records, fsm.InheritedRecord{Device: &d})
	}
	for m := range view.Members() {
		if d := m.Device; d != nil && d.State != string(hsm.Blank) {
			records = append(records, fsm.InheritedRecord{Device: &fsm.FormerDevice{
				Serial: d.Serial, Kind: d.Kind, Node: m.ID, Name: m.Name + wire.PreviousMemberSuffix, KCV: kcv,
				Time: r.backup.Time, OnlyCopies: d.OnlyCopies,
			}})
		}
	}
	return records
}

// fileRecords returns the records of the escrows and exports of the DKEK kcv. They include the escrow of escrowFile,
// which may be newer than the backup, or older than the oldest ceremony that the backup retains.
func (r *rebuilder) fileRecords(kcv dkek.KCV, escrowFile []byte) (records []fsm.InheritedRecord) {
	all := r.backup.State.DKEKFiles()
	file, err := escrow.Parse(escrowFile) // it fails if the DKEK comes from share files
	if err == nil && !slices.ContainsFunc(all, func(f fsm.DKEKFiles) bool { return f.Ceremony == file.Ceremony }) {
		all = append(all, fsm.DKEKFiles{
			Ceremony: file.Ceremony, Time: file.Time, KCV: kcv, Threshold: file.Sharing.Plan.Threshold,
			People:    file.People,
			Operators: slices.Concat(r.backup.State.RemovedOperators(), r.oldCluster.Operators.Operators),
		})
	}
	for _, files := range all {
		if files.KCV == kcv {
			records = append(records, fsm.InheritedRecord{Files: &files})
		}
	}
	return records
}

// checkHasRecords returns an error if p omits the inherited records that draft has, as a plan from release 0.5.0 does.
//
// There are two exceptions, so that an upgrade does not interrupt a rebuild:
//
//   - The caller has already approved p.
//   - The rebuild has completed. The operator set in the caller's cluster file is then newer than p's initial set.
func (dr *Drafter) checkHasRecords(p *engine.ReviewedPlan, draft engine.Draft) error {
	isOmitted := func(step plan.Terms) bool {
		drafted, isImport := step.(*plan.Import)
		planned := plan.FindTerms[*plan.Import](p.Steps)
		return isImport && drafted.Records != nil && planned != nil && planned.Records == nil
	}
	if !slices.ContainsFunc(draft.Steps, isOmitted) || p.Approved ||
		dr.Trust.File.Operators.Number > p.OperatorSets[0].Number {
		return nil
	}
	hint := fmt.Sprintf("%s must run nodectl ceremony deny %.16s, and repeat the command", p.Author, p.ID)
	return hints.Wrap(hint,
		fmt.Errorf("the plan of %s does not restore the backup's records of what was removed, destroyed or exposed",
			p.Author))
}

// stripRecordsIfOmitted prepares a drafted step for comparison with p: if p's Import step has no records, it strips
// them from a drafted Import step too. [Drafter.checkHasRecords] decides whether p may omit them.
func stripRecordsIfOmitted(p *engine.ReviewedPlan, step plan.Terms) plan.Terms {
	drafted, isImport := step.(*plan.Import)
	if planned := plan.FindTerms[*plan.Import](p.Steps); !isImport || planned == nil || planned.Records != nil {
		return step
	}
	stripped := *drafted
	stripped.Records = nil
	return &stripped
}

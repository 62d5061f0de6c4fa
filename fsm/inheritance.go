package fsm

import (
	"cmp"
	"crypto/sha256"
	"iter"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// A rebuilt cluster inherits the previous cluster's records of what was removed, destroyed or exposed.
// Without them, a revoked token could be added again and a destroyed key could return.
//
// The state stores the records in batches. A restore as a new cluster writes them all at once. The logs of older
// releases have them in Inherit commands, and the records then take effect only when the operators end the rebuild with
// a ceremony that changes the policy. Until then, an operator can discard the batches and send others.
//
// Destroyed key versions are the exception. They can be numerous, so they are written to the key tables batch by
// batch, and cannot be discarded.

// inheritanceBatchBytes limits the encoded records of one batch, leaving 4 KiB for the rest of the command.
const inheritanceBatchBytes = MaxCommandBytes - (4 << 10)

// An InheritedRecord is one fact about a previous cluster. One of its fields is set.
type InheritedRecord struct {
	Origin        dkek.ClusterID    `cbor:"1,keyasint,omitzero"`  // see [View.OriginID]
	Operator      *Operator         `cbor:"2,keyasint,omitempty"` // a key that was an operator's at some time
	RemovedMember dkek.Fingerprint  `cbor:"3,keyasint,omitzero"`  // a node key that cannot be used again
	RemovedClient *RemovedClient    `cbor:"4,keyasint,omitempty"` // ignored if the rebuild has added the client
	Grant         *InheritedGrant   `cbor:"5,keyasint,omitempty"`
	Device        *FormerDevice     `cbor:"6,keyasint,omitempty"` // a device that left with a DKEK
	Files         *DKEKFiles        `cbor:"7,keyasint,omitempty"` // the files of an escrow or export
	Destroyed     *DestroyedVersion `cbor:"8,keyasint,omitempty"`
}

// An InheritedGrant records who was responsible for a client in the previous cluster. A rebuild adds the client
// again, which would otherwise attribute it to the operator who performs the rebuild.
type InheritedGrant struct {
	Client dkek.Fingerprint `cbor:"1,keyasint"`
	Acts   ClientActs       `cbor:"2,keyasint"` // who added the client, and who last extended its access
}

// validate checks the texts and times that nodes will display. It also checks r.Device, so that storing the
// device at the end of the rebuild cannot fail.
func (r *InheritedRecord) validate() *Error {
	if r.Files != nil {
		if err := validateTime(r.Files.Time); err != nil {
			return err
		}
	}
	for _, text := range r.displayedTexts() {
		if err := validateText("inherited record", text, MaxShortTextLen); err != nil {
			return err
		}
	}
	if r.Device == nil {
		return nil
	}
	if err := r.Device.validate(); err != nil {
		return err
	}
	return validateTime(r.Device.Time)
}

// displayedTexts returns the names, roles and recipients in r that nodes display, except those of r.Device.
func (r *InheritedRecord) displayedTexts() []string {
	var texts []string
	if r.Operator != nil {
		texts = append(texts, r.Operator.Name)
	}
	if r.RemovedClient != nil {
		texts = append(texts, r.RemovedClient.Name)
	}
	if r.Grant != nil {
		for _, a := range []*Attribution{r.Grant.Acts.Added, r.Grant.Acts.Granted} {
			if a == nil {
				continue
			}
			responsible, _ := a.Operator() // the author, unless an operator has taken over the responsibility
			texts = append(texts, a.By.Name, a.By.Role, responsible.Name, responsible.Role)
		}
	}
	if r.Files != nil {
		for _, p := range r.Files.People {
			texts = append(texts, p.Name, p.Recipient)
		}
	}
	return texts
}

// EncodeInheritedBatches encodes the records, which must be distinct, in batches that each fit into an [Inherit]
// command. Destroyed versions get batches of their own, because such batches cannot be discarded.
func EncodeInheritedBatches(records []InheritedRecord) (batches [][]byte, _ error) {
	for len(records) > 0 {
		n := firstBatchLen(records)
		batch, err := marshalCanonical(records[:n])
		if err != nil {
			return nil, err
		}
		batches = append(batches, batch)
		records = records[n:]
	}
	return batches, nil
}

// firstBatchLen returns how many of the records form the first batch, which is at least one. The batch ends at
// the size limit, or where it would mix destroyed versions with other records.
func firstBatchLen(records []InheritedRecord) int {
	size := 0
	for i, r := range records {
		encoded, _ := marshalCanonical(r) // an error recurs when the batch is encoded
		size += len(encoded)
		wouldMix := (r.Destroyed == nil) != (records[0].Destroyed == nil)
		if wouldMix || size > inheritanceBatchBytes {
			return max(i, 1)
		}
	}
	return len(records)
}

// An inheritedBatch is a row of [TableInherited]. Its primary key is the hash.
type inheritedBatch struct {
	Hash    dkek.Hash         `cbor:"1,keyasint"`           // SHA-256 of [Inherit.Batch]
	Records []InheritedRecord `cbor:"2,keyasint,omitempty"` // without the destroyed versions
	Final   bool              `cbor:"3,keyasint,omitempty"` // it had destroyed versions, so it cannot be discarded
}

func (*inheritedBatch) table() Table         { return TableInherited }
func (b *inheritedBatch) primaryKey() string { return string(b.Hash[:]) }

func (v *View) inheritedBatches() iter.Seq[*inheritedBatch] {
	return scanRows[*inheritedBatch](v, TableInherited, byPrimaryKey, "")
}

// inheritedRecords iterates over the records that took effect at the end of the rebuild. It yields nothing
// while the rebuild is in progress.
func (v *View) inheritedRecords(yield func(InheritedRecord) bool) {
	if v.Rebuilding() {
		return
	}
	for batch := range v.inheritedBatches() {
		for _, r := range batch.Records {
			if !yield(r) {
				return
			}
		}
	}
}

// OriginID returns the ID of the first cluster in a series of rebuilds. It is the cluster's own ID unless a
// finished rebuild has inherited another, and zero if there is no cluster.
func (v *View) OriginID() dkek.ClusterID {
	if v.clusterRow == nil {
		return dkek.ClusterID{}
	}
	return cmp.Or(v.clusterRow.Origin, v.clusterRow.ID)
}

// Inherit is the command with which an operator passes records of the previous cluster to a cluster that is
// being rebuilt. Repeating a batch has no effect. It requires command version 13.
type Inherit struct {
	// Batch is from [EncodeInheritedBatches]. If it is empty, the command discards the earlier batches,
	// except those with destroyed versions.
	Batch []byte `cbor:"1,keyasint,omitempty"`
}

// Kind implements [Body].
func (*Inherit) Kind() Kind { return KindInherit }

func (b *Inherit) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if !t.Rebuilding() {
		return Value{}, refuse(NotAllowed, "records of a previous cluster can be imported only during a rebuild")
	}
	// A ceremony that changes the operators or the policy may be the one that ends the rebuild. The records
	// must not change after its approvers have compared the digest.
	for c := range t.OpenCeremonies() {
		if c.Kind == CeremonyOperatorChange {
			return Value{}, refuse(WrongState, "cannot import the previous cluster's records while a policy change is "+
				"open in ceremony %v", c.ID).WithCause(cause.CeremonyConflicts, c.ID)
		}
	}
	if len(b.Batch) == 0 {
		t.discardInheritedBatches()
		return Value{}, nil
	}
	return Value{}, t.storeInheritedBatch(b.Batch)
}

// discardInheritedBatches removes the stored batches, except those that had destroyed versions.
func (t *txn) discardInheritedBatches() {
	// t.before is the state before this command, which the removals do not modify.
	for batch := range t.before.inheritedBatches() {
		if !batch.Final {
			t.removeRow(batch)
			t.audit("cluster inherit", batch.Hash.String(), "discarded")
		}
	}
}

// storeInheritedBatch validates and stores a batch, unless it is already stored. Its destroyed versions take
// effect immediately.
func (t *txn) storeInheritedBatch(encoded []byte) *Error {
	batch := &inheritedBatch{Hash: sha256.Sum256(encoded)}
	if _, exists := getRow[*inheritedBatch](&t.View, TableInherited, batch.primaryKey()); exists {
		return nil
	}
	var records []InheritedRecord
	if err := unmarshalCanonical(encoded, &records); err != nil {
		return refuse(BadRequest, "malformed batch of records from the previous cluster")
	}
	for _, r := range records {
		if r.Destroyed != nil {
			if err := t.storeDestroyedVersion(r.Destroyed); err != nil {
				return err
			}
			batch.Final = true
			continue
		}
		if err := r.validate(); err != nil {
			return err
		}
		batch.Records = append(batch.Records, r)
	}
	t.putRow(batch)
	t.audit("cluster inherit", batch.Hash.String(), "", newAttrs("records", formatInt(len(records))))
	return nil
}

// enactInheritance writes the inherited records to their tables when the rebuild has ended. Operators, removed
// members and files have no such table, and are read from the batches.
func (t *txn) enactInheritance() {
	for r := range t.inheritedRecords {
		switch {
		case r.Origin != dkek.ClusterID{}:
			t.updateCluster(func(c *Cluster) { c.Origin = r.Origin })
		case r.RemovedClient != nil:
			if _, exists := t.Client(r.RemovedClient.Fingerprint); !exists {
				removal := *r.RemovedClient
				removal.Index = t.logIndex
				t.recordRemovedClient(&removal)
			}
		case r.Grant != nil:
			if client, ok := t.Client(r.Grant.Client); ok {
				updated := *client
				updated.Acts = r.Grant.Acts
				t.putRow(&updated)
			}
		case r.Device != nil:
			t.inheritDevice(*r.Device)
		}
	}
}

// inheritDevice records d as a former device. It skips a device that a member of the rebuilt cluster uses,
// unless the device is recorded as lost.
func (t *txn) inheritDevice(d FormerDevice) {
	for m := range t.Members() {
		if d.Lost == "" && m.Device != nil && m.Device.Serial == d.Serial {
			return
		}
	}
	// The previous cluster's log indexes mean nothing here, and its clock may have been ahead.
	d.Index, d.Time = t.logIndex, min(d.Time, t.now)
	_ = t.mergeFormerDevice(d) // cannot fail: d was validated when its batch was stored
}

// A rebuild replaces a cluster with a new one, into which the operators import the old cluster's DKEK
// and the wrapped keys from its backup. The new cluster is created with [Policy.Rebuilding] set, which
// blocks operations that would interfere with the import. For example, key names cannot be reused, so
// a newly generated key could take the name of a key that is still to be imported. The operators end
// the rebuild by approving a [Proposal] that turns the setting off.

// rebuildSince is the first command version that has [Cluster.RebuiltFrom] and [Policy.Rebuilding].
const rebuildSince = 12

// MaxRebuiltFrom is the maximum length of [Cluster.RebuiltFrom]. All members must agree on it, so
// raising it requires a new command version.
const MaxRebuiltFrom = 16

// Rebuilding reports whether [Policy.Rebuilding] is set in the current policy.
func (v *View) Rebuilding() bool { return v.clusterRow != nil && v.clusterRow.Policy.Rebuilding }

// validateRebuild checks b.RebuiltFrom, which lists the IDs of the old clusters that the new one
// replaces. The list must be non-empty if and only if b starts a rebuild.
func (b *Init) validateRebuild() *Error {
	namesClusters := len(b.RebuiltFrom) > 0
	if len(b.RebuiltFrom) > MaxRebuiltFrom || b.Policy.Rebuilding != namesClusters {
		return refuse(BadRequest,
			"a rebuild must specify 1 to %d previous clusters; any other new cluster must specify none", MaxRebuiltFrom)
	}
	for i, id := range b.RebuiltFrom {
		if id == (dkek.ClusterID{}) || id == b.Cluster || slices.Contains(b.RebuiltFrom[:i], id) {
			return refuse(BadRequest,
				"invalid previous cluster ID %v: must not be zero, a duplicate or the new cluster's ID", id)
		}
	}
	return nil
}

// checkNotRebuilding returns an error if the cluster is being rebuilt.
func (v *View) checkNotRebuilding() *Error {
	if !v.Rebuilding() {
		return nil
	}
	return refuse(WrongState, "the cluster is being rebuilt").WithCause(cause.RebuildUnfinished)
}

// checkRebuildRestrictions returns an error if a ceremony request:
//
//   - generates a DKEK, imports unwrapped keys or exports a key during a rebuild;
//   - proposes to start a rebuild, which only [Init] can do; or
//   - sets [Proposal.EndsRebuild] without ending a rebuild, or ends one without setting it. The flag
//     ensures that the approvers are warned.
func (t *txn) checkRebuildRestrictions(req *CeremonyRequest) *Error {
	// A dealing plan generates a DKEK unless it starts from a previous sharing or from share files.
	// Import and Export are set in requests to import unwrapped keys and to export a key.
	generatesDKEK := req.Plan != nil && req.Plan.Previous == dkek.Hash{} && len(req.Files) == 0
	if generatesDKEK || req.Import != nil || req.Export != nil {
		return t.checkNotRebuilding()
	}

	proposal := req.Proposal // the new operators and policy, if the request changes them
	if proposal == nil {
		return nil
	}
	if proposal.Policy.Rebuilding && !t.Rebuilding() {
		return refuse(WrongState, "the cluster is not being rebuilt, and only a new cluster can begin a rebuild")
	}
	turnsOff := t.Rebuilding() && !proposal.Policy.Rebuilding
	if proposal.EndsRebuild != turnsOff {
		return refuse(BadRequest,
			"malformed request: invalid policy change: "+
				"EndsRebuild must be set if, and only if, the change turns Policy.Rebuilding off")
	}
	return nil
}

package fsm

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"iter"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A rebuilt cluster inherits the previous cluster's records of what was removed, destroyed or exposed.
// Without them, a revoked token could be added again and a destroyed key could return.
//
// Each operator derives the same records from their own copy of the backup, and encodes them with
// NewInheritance. One operator sends the batches in Inherit commands. The others approve the end of the
// rebuild only if View.InheritanceDigest equals their own digest.
//
// Destroyed versions can be numerous, so they are written to their tables batch by batch. All other records
// take effect when the rebuild ends. Until then no command can undo them unnoticed, and a new plan can
// replace them.

// inheritanceBatchBytes bounds the records of one batch, leaving space for the rest of the command.
const inheritanceBatchBytes = MaxCommandBytes - 4<<10

// An InheritedRecord is one fact about a previous cluster. One of its fields is set.
type InheritedRecord struct {
	Origin        dkek.ClusterID    `cbor:"1,keyasint,omitzero"`  // see [View.OriginID]
	Operator      *Operator         `cbor:"2,keyasint,omitempty"` // a key that was an operator's at some time
	RemovedMember dkek.Fingerprint  `cbor:"3,keyasint,omitzero"`  // a node key that cannot be used again
	RemovedClient *RemovedClient    `cbor:"4,keyasint,omitempty"` // ignored if the rebuild has added the client
	Grant         *InheritedGrant   `cbor:"5,keyasint,omitempty"`
	Device        *FormerDevice     `cbor:"6,keyasint,omitempty"`
	Files         *DKEKFiles        `cbor:"7,keyasint,omitempty"`
	Destroyed     *DestroyedVersion `cbor:"8,keyasint,omitempty"`
}

// An InheritedGrant records who was responsible for a client before the rebuild added it again.
type InheritedGrant struct {
	Client dkek.Fingerprint `cbor:"1,keyasint"`
	Acts   ClientActs       `cbor:"2,keyasint"`
}

// validate checks the texts and times that nodes will display, and everything that mergeFormerDevice requires.
func (r *InheritedRecord) validate() *Error {
	var texts []string
	if r.Operator != nil {
		texts = append(texts, r.Operator.Name)
	}
	if r.RemovedClient != nil {
		texts = append(texts, r.RemovedClient.Name)
	}
	if r.Grant != nil {
		for _, a := range []*Attribution{r.Grant.Acts.Added, r.Grant.Acts.Granted} {
			if responsible, _ := a.Operator(); a != nil {
				texts = append(texts, a.By.Name, a.By.Role, responsible.Name, responsible.Role)
			}
		}
	}
	if r.Files != nil {
		if err := validateTime(r.Files.Time); err != nil {
			return err
		}
		for _, p := range r.Files.People {
			texts = append(texts, p.Name, p.Recipient)
		}
	}
	for _, text := range texts {
		if err := validateText("inherited record", text, MaxShortTextLen); err != nil {
			return err
		}
	}
	if r.Device != nil {
		return cmp.Or(r.Device.validate(), validateTime(r.Device.Time))
	}
	return nil
}

// An Inheritance is a list of records in the form in which a rebuild sends and compares them.
type Inheritance struct {
	Batches [][]byte  // each is the [Inherit.Batch] of one command
	Digest  dkek.Hash // the [View.InheritanceDigest] of a cluster that has exactly these batches
}

// NewInheritance encodes distinct records in batches. Destroyed versions get batches of their own, which
// therefore stay the same when a new plan changes other records.
func NewInheritance(records []InheritedRecord) (inheritance Inheritance, _ error) {
	var hashes []dkek.Hash
	for len(records) > 0 {
		n := countFirstBatch(records)
		batch, err := marshalCanonical(records[:n])
		if err != nil {
			return inheritance, err
		}
		inheritance.Batches = append(inheritance.Batches, batch)
		hashes = append(hashes, sha256.Sum256(batch))
		records = records[n:]
	}
	inheritance.Digest = digestOfBatches(hashes)
	return inheritance, nil
}

// countFirstBatch returns how many of the records form the first batch, which is at least one.
func countFirstBatch(records []InheritedRecord) int {
	size := 0
	for i, r := range records {
		encoded, _ := marshalCanonical(r) // an error recurs when the batch is encoded
		size += len(encoded)
		changesKind := (r.Destroyed == nil) != (records[0].Destroyed == nil)
		if changesKind || size > inheritanceBatchBytes {
			return max(i, 1)
		}
	}
	return len(records)
}

// digestOfBatches sorts the hashes and returns the SHA-256 of their concatenation.
func digestOfBatches(hashes []dkek.Hash) dkek.Hash {
	slices.SortFunc(hashes, func(a, b dkek.Hash) int { return bytes.Compare(a[:], b[:]) })
	digest := sha256.New()
	for _, hash := range hashes {
		digest.Write(hash[:])
	}
	return dkek.Hash(digest.Sum(nil))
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

// InheritanceDigest identifies the set of batches that the cluster has inherited.
func (v *View) InheritanceDigest() dkek.Hash {
	var hashes []dkek.Hash
	for batch := range v.inheritedBatches() {
		hashes = append(hashes, batch.Hash)
	}
	return digestOfBatches(hashes)
}

// inheritedRecords iterates over the records that took effect at the end of the rebuild.
func (v *View) inheritedRecords(yield func(InheritedRecord) bool) {
	for batch := range v.inheritedBatches() {
		for _, r := range batch.Records {
			if v.Rebuilding() || !yield(r) {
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
	// Batch is one of [Inheritance.Batches]. If it is empty, the command discards the earlier batches,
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
		return Value{}, refuse(NotAllowed, "records can be inherited only during a rebuild")
	}
	// The records must not change between an approver's comparison and the end of the rebuild.
	for c := range t.OpenCeremonies() {
		if c.Kind == CeremonyOperatorChange {
			return Value{}, refuse(WrongState,
				"records cannot be inherited while a policy change is open: run nodectl ceremony deny %v", c.ID)
		}
	}
	if len(b.Batch) > 0 {
		return Value{}, t.storeInheritedBatch(b.Batch)
	}
	for batch := range t.before.inheritedBatches() {
		if !batch.Final {
			t.removeRow(batch)
			t.audit("cluster inherit", batch.Hash.String(), "discarded")
		}
	}
	return Value{}, nil
}

func (t *txn) storeInheritedBatch(encoded []byte) *Error {
	batch := &inheritedBatch{Hash: sha256.Sum256(encoded)}
	if _, exists := getRow[*inheritedBatch](&t.View, TableInherited, batch.primaryKey()); exists {
		return nil
	}
	var records []InheritedRecord
	if err := unmarshalCanonical(encoded, &records); err != nil {
		return refuse(BadRequest, "malformed batch of inherited records")
	}
	for _, r := range records {
		var err *Error
		if r.Destroyed != nil {
			batch.Final = true
			err = t.storeDestroyedVersion(r.Destroyed)
		} else {
			batch.Records = append(batch.Records, r)
			err = r.validate()
		}
		if err != nil {
			return err
		}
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

// inheritDevice records a former device. One that a member uses again is omitted, unless it is recorded as lost.
func (t *txn) inheritDevice(d FormerDevice) {
	for m := range t.Members() {
		if d.Lost == "" && m.Device != nil && m.Device.Serial == d.Serial {
			return
		}
	}
	d.Index, d.Time = t.logIndex, min(d.Time, t.now)
	_ = t.mergeFormerDevice(d) // it fails only for a device that Inherit has refused
}

package fsm

import (
	"encoding/hex"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// removedClientsSince is the first command version that has [TableRemovedClients].
const removedClientsSince = 13

// maxRemovedClients is the capacity of [TableRemovedClients]. The oldest removals are evicted first.
const maxRemovedClients = 10 * MaxClients

// RemovedClient records that a client was removed and has not been added again.
//
// The client's credential may have been stolen, so it must not become valid again by accident. That could
// happen when an operator adds the same client token again, or restores a backup that still contains the
// client. Nodes use these records to detect both cases.
//
// A login can have two records. Its fingerprint is the hash of the binding (the description of the accepted
// JWTs) with which it was added. If that binding was changed later, adding the login again with its last
// binding would yield a different fingerprint, so both are recorded.
//
// A RemovedClient is a row of [TableRemovedClients], which was introduced in command version 13. Its
// primary key, as reported in [Change.Key], is the 32-byte fingerprint.
type RemovedClient struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	// Name is the client's name. It is empty if the row was written by a restore that knew only the
	// fingerprint.
	Name string `cbor:"2,keyasint,omitempty"`
	// Index is the log index at which the removal was recorded.
	Index uint64 `cbor:"3,keyasint"`
}

func (*RemovedClient) table() Table         { return TableRemovedClients }
func (r *RemovedClient) primaryKey() string { return string(r.Fingerprint[:]) }

// secondaryKey orders the rows from the oldest removal to the newest, for eviction.
func (r *RemovedClient) secondaryKey() string { return uint64Key(r.Index) + r.primaryKey() }

// RemovedClients returns the clients that were removed and have not been added again, sorted by
// fingerprint. Removals that have been evicted are omitted. A login whose binding was changed can
// appear twice, under the hashes of its first and last bindings.
//
// Below command version 13 there is no table of removals, so the result is derived from the audit
// records. It then omits removals whose records are no longer in the state.
func (v *View) RemovedClients() (removed []*RemovedClient) {
	if v.clusterVersion() >= removedClientsSince {
		return slices.Collect(scanRows[*RemovedClient](v, TableRemovedClients, byPrimaryKey, "" /* start */))
	}

	// The audit records are in chronological order, so the last removal of each client wins.
	lastRemoval := map[string]*RemovedClient{}
	for record := range v.Audit(0 /* from the oldest */) {
		if record.Action != "client remove" {
			continue
		}
		// subject.Value extracts a named attribute from the record's detail text.
		fingerprint, _ := hex.DecodeString(subject.Value(record.Detail, "fingerprint"))
		if len(fingerprint) != len(dkek.Fingerprint{}) {
			continue // records from before command version 8 have no attributes
		}
		removal := &RemovedClient{Fingerprint: dkek.Fingerprint(fingerprint), Name: record.Target, Index: record.Index}
		if _, addedAgain := v.Client(removal.Fingerprint); !addedAgain {
			lastRemoval[removal.primaryKey()] = removal
		}
	}
	for _, key := range slices.Sorted(maps.Keys(lastRemoval)) {
		removed = append(removed, lastRemoval[key])
	}
	return removed
}

// removeClient deletes a client's row, writes an audit record with the given detail text, and records
// the removal.
func (t *txn) removeClient(c *Client, detail string) {
	t.removeRow(c)
	t.audit("client remove", c.Name, detail, c.auditAttrs())
	t.recordRemovedClient(&RemovedClient{Fingerprint: c.Fingerprint, Name: c.Name, Index: t.logIndex})
	if c.FirstLogin != nil { // a login whose binding was changed
		t.recordRemovedClient(&RemovedClient{Fingerprint: c.Login.Fingerprint(), Name: c.Name, Index: t.logIndex})
	}
}

// recordRemovedClient stores a removal, provided that the cluster's command version has the table. If
// the table is full, it evicts the oldest rows instead of failing, because nothing may prevent the
// removal of a client.
func (t *txn) recordRemovedClient(removal *RemovedClient) {
	if t.clusterVersion() >= removedClientsSince {
		t.putRow(removal)
		t.trimTable(TableRemovedClients, bySecondaryKey, maxRemovedClients, nil /* any row may go */)
	}
}

// clearRemovedClient deletes the record of the removal of a client that is being added again. It
// returns the audit attribute revived=true, or nil if there was no such record.
func (t *txn) clearRemovedClient(fingerprint dkek.Fingerprint) auditAttrs {
	removal, ok := getRow[*RemovedClient](&t.View, TableRemovedClients, string(fingerprint[:]))
	if !ok {
		return nil
	}
	t.removeRow(removal)
	return newAttrs("revived", "true")
}

// backfillRemovedClients is called after the transaction has raised the command version. If the new
// version has the table of removals and the previous one did not, it populates the table from the
// audit records.
func (t *txn) backfillRemovedClients() {
	// t.before is the state before the raise. recordRemovedClient checks the new version.
	if t.before.clusterVersion() < removedClientsSince {
		for _, removal := range t.before.RemovedClients() {
			t.recordRemovedClient(removal)
		}
	}
}

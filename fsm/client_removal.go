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

// maxRemovedClients is how many of the newest removals the table retains.
const maxRemovedClients = 10 * MaxClients

// RemovedClient records the key, token or login of a client that was removed and has not been added again. Its change
// key is the fingerprint, 32 bytes. Since command version 13.
type RemovedClient struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Name        string           `cbor:"2,keyasint,omitempty"` // empty if a restore knew only the fingerprint
	Index       uint64           `cbor:"3,keyasint"`           // of the removal in the log
}

func (*RemovedClient) table() Table           { return TableRemovedClients }
func (r *RemovedClient) primaryKey() string   { return string(r.Fingerprint[:]) }
func (r *RemovedClient) secondaryKey() string { return uint64Key(r.Index) + r.primaryKey() }

// RemovedClients returns the clients that were removed and have not been added again, in the order of their
// fingerprints. Below command version 13, it finds only the removals whose audit records are still in the state.
func (v *View) RemovedClients() (removed []*RemovedClient) {
	if v.clusterVersion() >= removedClientsSince {
		return slices.Collect(scanRows[*RemovedClient](v, TableRemovedClients, byPrimaryKey, ""))
	}
	newest := map[string]*RemovedClient{}
	for record := range v.Audit(0) {
		if record.Action != "client remove" {
			continue
		}
		raw, _ := hex.DecodeString(subject.Value(record.Detail, "fingerprint"))
		if len(raw) != len(dkek.Fingerprint{}) {
			continue // records from before command version 8 have no facts
		}
		r := &RemovedClient{Fingerprint: dkek.Fingerprint(raw), Name: record.Target, Index: record.Index}
		if _, addedAgain := v.Client(r.Fingerprint); !addedAgain {
			newest[r.primaryKey()] = r
		}
	}
	for _, key := range slices.Sorted(maps.Keys(newest)) {
		removed = append(removed, newest[key])
	}
	return removed
}

// removeClient removes a client and records the removal. A changed login is also recorded under the hash of its last
// binding, because adding that binding again gives it that fingerprint.
func (t *txn) removeClient(c *Client, detail string) {
	t.removeRow(c)
	t.audit("client remove", c.Name, detail, c.auditAttrs())
	t.recordRemovedClient(&RemovedClient{Fingerprint: c.Fingerprint, Name: c.Name, Index: t.logIndex})
	if c.FirstLogin != nil {
		t.recordRemovedClient(&RemovedClient{Fingerprint: c.Login.Fingerprint(), Name: c.Name, Index: t.logIndex})
	}
}

// recordRemovedClient writes a row, if the command version has the table. It evicts the oldest rows and never fails,
// because nothing may prevent the removal of a client.
func (t *txn) recordRemovedClient(r *RemovedClient) {
	if t.clusterVersion() >= removedClientsSince {
		t.putRow(r)
		t.trimTable(TableRemovedClients, bySecondaryKey, maxRemovedClients, nil)
	}
}

// clearRemovedClient deletes the row of a client that is added again, and returns the fact for its audit record.
func (t *txn) clearRemovedClient(f dkek.Fingerprint) auditAttrs {
	r, ok := getRow[*RemovedClient](&t.View, TableRemovedClients, string(f[:]))
	if !ok {
		return nil
	}
	t.removeRow(r)
	return newAttrs("revived", "true")
}

// backfillRemovedClients fills the table from the audit records when a command raises the version from one that does
// not have the table.
func (t *txn) backfillRemovedClients() {
	if t.before.clusterVersion() < removedClientsSince {
		for _, r := range t.before.RemovedClients() {
			t.recordRemovedClient(r)
		}
	}
}

package fsm

import (
	"bytes"

	"github.com/keycustodian/keycustodian/dkek"
)

// txn is one command being applied: a view that can be written. To abandon it, the
// caller drops it.
type txn struct {
	View                   // its head is still the one before the command
	before           *View // the state before the command
	nextMeta         stateMeta
	logIndex         uint64
	now              int64 // the log's time, Unix milliseconds
	command          Command
	auditReason      string // the caller's, of a KeyReasoned
	changes          []Change
	missingPermit    *Permit      // for want of which dual control has refused the command
	unapprovedKeyUse *KeyUse      // the same for a key's rule
	scratch          bytes.Buffer // buffer for the encoding of a row that is hashed

	importsFormerBlob bool // see [KeyImport.Former]
	// skipResultRecord says that the command's refusal is not remembered, so that its request ID can be used with another
	// body. This body would be refused at any later time too.
	skipResultRecord bool
	// validateOnly says that only a refusal matters, so a body may return after its last check, without writing.
	validateOnly bool
}

func newTxn(v *View, index uint64, c Command) *txn {
	return &txn{
		View: *v, before: v, nextMeta: *v.meta,
		logIndex: index, now: max(c.Time, v.meta.Time), command: c,
	}
}

// commit returns the new state. Nothing else of the command stays in memory.
func (t *txn) commit() *View {
	head := t.nextMeta
	next := &View{tables: t.tables, meta: &head, clusterRow: t.View.clusterRow, unloadedRows: t.unloadedRows}
	next.versionCounts = t.before.versionCounts.withChanges(t.changes, t.before, next)
	return next
}

// checkAndApply applies the body after the checks that all kinds share.
func (t *txn) checkAndApply() (Value, *Error) {
	if t.command.Request == (RequestID{}) {
		return Value{}, refuse(BadRequest, "command without a request ID")
	}
	if t.command.Time <= 0 {
		return Value{}, refuse(BadRequest, "command without a time: the leader stamps it")
	}
	if t.command.Body.Kind() != KindInit {
		if _, ok := t.Cluster(); !ok {
			return Value{}, refuse(WrongState, "no cluster yet: init it first")
		}
	}
	if needs := t.command.minVersion(); needs > t.clusterVersion() {
		return Value{}, refuse(WrongState, "command kind %d needs command version %d, the cluster is at %d", t.command.Body.Kind(), needs, t.clusterVersion())
	}
	if err := t.command.Workload.validate(); err != nil {
		return Value{}, err
	}
	if err := t.checkClientNotExpired(t.command.Actor.Who); err != nil {
		return Value{}, err
	}
	if t.DualControl() {
		return t.applyUnderDualControl()
	}
	return t.command.Body.apply(t)
}

// clusterVersion returns the cluster's command version, which begins at 1.
func (v *View) clusterVersion() uint64 {
	if cluster, ok := v.Cluster(); ok {
		return cluster.Version
	}
	return 1
}

// putRow writes a row. It replaces the row with the same key.
func (t *txn) putRow(r row) {
	table, key := r.table(), r.primaryKey()
	t.nextMeta.Sums[table].add(hashRow(r, &t.scratch))
	t.nextMeta.Counts[table]++
	next, spare := storedRow{packed: t.scratch.Bytes()[len(rowHashDomain)+1:]}, newRow(table)
	if !unpackRow(next.packed, spare, aliasBytes) {
		next = storedRow{decoded: r}
	}
	var former row
	if old := t.tables.put(table, byPrimaryKey, key, next); old.exists() {
		former = old.borrow(spare)
		t.untrackRow(old, former)
	}
	if r, ok := r.(secondaryKeyRow); ok {
		t.tables.put(table, bySecondaryKey, r.secondaryKey(), next.secondaryRef(key))
	}
	t.updateIndexes(key, former, r)
	if cluster, ok := r.(*Cluster); ok {
		t.View.clusterRow = cluster
	}
	t.recordChange(table, key, false)
}

// removeRow removes a row. It is no error if the row does not exist.
func (t *txn) removeRow(r row) {
	table, key := r.table(), r.primaryKey()
	if old := t.tables.remove(table, byPrimaryKey, key); old.exists() {
		former := old.borrow(newRow(table))
		t.untrackRow(old, former)
		t.updateIndexes(key, former, nil)
		t.recordChange(table, key, true)
	}
}

// untrackRow takes a row that was replaced or removed out of its table's sum, count and second order.
func (t *txn) untrackRow(old storedRow, former row) {
	table := former.table()
	t.nextMeta.Sums[table].sub(old.hash(table, &t.scratch))
	t.nextMeta.Counts[table]--
	if former, ok := former.(secondaryKeyRow); ok {
		t.tables.remove(table, bySecondaryKey, former.secondaryKey())
	}
}

func (t *txn) recordChange(table Table, key string, removed bool) {
	if table != TableRequests && table != TableAudit {
		t.changes = append(t.changes, Change{Table: table, Key: []byte(key), Removed: removed})
	}
}

// rowCount returns how many rows a table has.
func (t *txn) rowCount(table Table) int { return int(t.nextMeta.Counts[table]) }

// trimTable removes a table's rows in the order of one of their keys, until at most keep
// are left. It removes only rows that may accepts; a nil may accepts all.
func (t *txn) trimTable(table Table, by keyOrder, keep int, may func(row) bool) {
	var drop []row
	excess := t.rowCount(table) - keep
	if excess <= 0 {
		return
	}
	for r := range scanRows[row](&t.View, table, by, "") {
		if may == nil || may(r) {
			drop = append(drop, r)
		}
		if len(drop) == excess {
			break
		}
	}
	for _, r := range drop {
		t.removeRow(r)
	}
}

// cluster returns the cluster's row, which exists in every command but Init.
func (t *txn) cluster() *Cluster {
	cluster, _ := t.Cluster()
	return cluster
}

// updateCluster puts a changed copy of the cluster's row.
func (t *txn) updateCluster(change func(*Cluster)) {
	next := *t.cluster()
	change(&next)
	t.putRow(&next)
}

func isZeroNodeID(id dkek.NodeID) bool { return id == dkek.NodeID{} }

package fsm

import (
	"bytes"

	"github.com/keycustodian/keycustodian/dkek"
)

// txn is one command being applied: a view that can be written. To abandon it, the
// caller drops it.
type txn struct {
	View           // its head is still the one before the command
	before   *View // the state before the command
	state    root
	index    uint64
	now      int64 // the log's time, Unix milliseconds
	command  Command
	reason   string // the caller's, of a KeyReasoned
	changes  []Change
	lacks    *Permit      // for want of which dual control has refused the command
	lacksUse *KeyUse      // the same for a key's rule
	scratch  bytes.Buffer // buffer for the encoding of a row that is hashed

	adoptsFormer bool // see [KeyImport.Former]
	// keepsNoAnswer says that the command's refusal is not remembered, so that its request ID can be used with another
	// body. This body would be refused at any later time too.
	keepsNoAnswer bool
	// trial says that only a refusal matters, so a body may return after its last check, without writing.
	trial bool
}

func newTxn(v *View, index uint64, c Command) *txn {
	return &txn{
		View: *v, before: v, state: *v.head,
		index: index, now: max(c.Time, v.head.Time), command: c,
	}
}

// commit returns the new state. Nothing else of the command stays in memory.
func (t *txn) commit() *View {
	head := t.state
	next := &View{tables: t.tables, head: &head, cluster: t.View.cluster, rest: t.rest}
	next.census = t.before.census.after(t.changes, t.before, next)
	return next
}

// run applies the body after the checks that all kinds share.
func (t *txn) run() (Value, *Error) {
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
	if needs := t.command.since(); needs > t.version() {
		return Value{}, refuse(WrongState, "command kind %d needs command version %d, the cluster is at %d", t.command.Body.Kind(), needs, t.version())
	}
	if err := t.command.Workload.checkForm(); err != nil {
		return Value{}, err
	}
	if err := t.notEnded(t.command.Actor.Who); err != nil {
		return Value{}, err
	}
	if t.DualControl() {
		return t.applyUnderDualControl()
	}
	return t.command.Body.apply(t)
}

// version returns the cluster's command version, which begins at 1.
func (v *View) version() uint64 {
	if cluster, ok := v.Cluster(); ok {
		return cluster.Version
	}
	return 1
}

// put writes a row. It replaces the row with the same key.
func (t *txn) put(r row) {
	table, key := r.table(), r.key()
	t.state.Sums[table].add(hashRow(r, &t.scratch))
	t.state.Counts[table]++
	next, spare := record{packed: t.scratch.Bytes()[len(rowDomain)+1:]}, newRow(table)
	if !unpack(next.packed, spare, shareBytes) {
		next = record{row: r}
	}
	var former row
	if old := t.tables.put(table, byKey, key, next); old.exists() {
		former = old.peek(spare)
		t.subtract(old, former)
	}
	if r, ok := r.(indexed); ok {
		t.tables.put(table, bySecond, r.second(), next.reference(key))
	}
	t.relist(key, former, r)
	if cluster, ok := r.(*Cluster); ok {
		t.View.cluster = cluster
	}
	t.note(table, key, false)
}

// remove removes a row. It is no error if the row does not exist.
func (t *txn) remove(r row) {
	table, key := r.table(), r.key()
	if old := t.tables.remove(table, byKey, key); old.exists() {
		former := old.peek(newRow(table))
		t.subtract(old, former)
		t.relist(key, former, nil)
		t.note(table, key, true)
	}
}

// subtract takes a row that was replaced or removed out of its table's sum, count and second order.
func (t *txn) subtract(old record, former row) {
	table := former.table()
	t.state.Sums[table].sub(old.hash(table, &t.scratch))
	t.state.Counts[table]--
	if former, ok := former.(indexed); ok {
		t.tables.remove(table, bySecond, former.second())
	}
}

func (t *txn) note(table Table, key string, removed bool) {
	if table != TableRequests && table != TableAudit {
		t.changes = append(t.changes, Change{Table: table, Key: []byte(key), Removed: removed})
	}
}

// count returns how many rows a table has.
func (t *txn) count(table Table) int { return int(t.state.Counts[table]) }

// trim removes a table's rows in the order of one of their keys, until at most keep
// are left. It removes only rows that may accepts; a nil may accepts all.
func (t *txn) trim(table Table, by order, keep int, may func(row) bool) {
	var drop []row
	excess := t.count(table) - keep
	if excess <= 0 {
		return
	}
	for r := range each[row](&t.View, table, by, "") {
		if may == nil || may(r) {
			drop = append(drop, r)
		}
		if len(drop) == excess {
			break
		}
	}
	for _, r := range drop {
		t.remove(r)
	}
}

// cluster returns the cluster's row, which exists in every command but Init.
func (t *txn) cluster() *Cluster {
	cluster, _ := t.Cluster()
	return cluster
}

// changeCluster puts a changed copy of the cluster's row.
func (t *txn) changeCluster(change func(*Cluster)) {
	next := *t.cluster()
	change(&next)
	t.put(&next)
}

func zero(id dkek.NodeID) bool { return id == dkek.NodeID{} }

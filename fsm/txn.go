package fsm

import (
	"bytes"

	"github.com/keycustodian/keycustodian/dkek"
)

// txn is one command being applied: a view that can be written. To abandon it, the
// caller drops it.
type txn struct {
	View                        // its head is still the one before the command
	own     [lastTable + 1]bool // the tables that were written, and so have trees of their own
	before  *View               // the state before the command
	state   root
	index   uint64
	now     int64 // the log's time, Unix milliseconds
	command Command
	reason  string // the caller's, of a KeyReasoned
	changes []Change
	lacks   *Permit      // for want of which dual control has refused the command
	scratch bytes.Buffer // buffer for the encoding of a row that is hashed

	adoptsFormer bool // see [KeyImport.Former]
	// keepsNoAnswer says that the command's refusal is not remembered, so that its request ID can be used with another
	// body. This body would be refused at any later time too.
	keepsNoAnswer bool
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
	if needs := sinceOf(t.command.Body); needs > t.version() {
		return Value{}, refuse(WrongState, "command kind %d needs command version %d, the cluster is at %d", t.command.Body.Kind(), needs, t.version())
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
	table, sum := r.table(), hashRow(r, &t.scratch)
	next, _ := pack(table, t.scratch.Bytes()[len(rowDomain)+1:])
	if next == nil {
		next = newRecord(r, "")
	}
	t.insert(next, r, sum)
	t.note(table, next.key, false)
}

// insert writes the record of a row that has this hash.
func (t *txn) insert(next *record, r row, sum dkek.Hash) {
	table := r.table()
	var former row
	if old := t.writable(table).put(table, next); old != nil {
		t.state.Sums[table].sub(old.hash(table, &t.scratch))
		former = old.of(table)
	} else {
		t.state.Counts[table]++
	}
	t.state.Sums[table].add(sum)
	t.relist(next.key, former, r)
	if cluster, ok := r.(*Cluster); ok {
		t.View.cluster = cluster
	}
}

// remove removes a row. It is no error if the row does not exist.
func (t *txn) remove(r row) {
	table := r.table()
	old := t.tables.find(table, byKey, r.key())
	if old == nil {
		return
	}
	t.state.Sums[table].sub(old.hash(table, &t.scratch))
	t.state.Counts[table]--
	t.writable(table).remove(table, old)
	t.relist(old.key, old.of(table), nil)
	t.note(table, old.key, true)
}

// writable returns the tables, after cloning this one if the command has not written to it yet.
func (t *txn) writable(table Table) *tables {
	if !t.own[table] {
		t.own[table] = true
		t.tables.clone(table)
	}
	return &t.tables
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
	for r := range each[row](&t.View, table, by, "") {
		if len(drop) >= excess {
			break
		}
		if may == nil || may(r) {
			drop = append(drop, r)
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

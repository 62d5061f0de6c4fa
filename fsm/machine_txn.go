package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// A txn is the transaction in which one command is applied. It embeds a private copy of the [View],
// to which the command writes with putRow and removeRow. The tables are persistent trees, so these
// writes do not affect any other View. [txn.commit] turns the result into the next View. To roll a
// transaction back, the caller simply discards it.
//
// Besides the rows, every write updates the state's metadata. For each table, the metadata has the row
// count and the sum of the rows' hashes, from which [View.Digest] is computed.
type txn struct {
	// View contains the rows, including those that the command has written so far. Its metadata and
	// its version counts are not updated, so methods such as Index, Time, Count and LiveKeys still
	// describe the state before the command.
	View
	before   *View     // the state before the command
	nextMeta stateMeta // the metadata of the next state, updated by every write
	logIndex uint64    // the log index of the command
	now      int64     // the log time of the command, in Unix milliseconds
	command  Command

	// auditReason is the reason to state in the audit record of a key change. A command that wraps
	// another one, such as [KeyReasoned], sets it before it applies the inner command.
	auditReason string
	// changes lists the rows that were written or removed, for [Result.Changes].
	changes []Change
	// missingPermit is set when dual control refuses the command. It is what the operators would
	// have to approve.
	missingPermit *Permit
	// unapprovedKeyUse is set when a key's approval rule refuses the command. It is what the rule's
	// approvers would have to approve.
	unapprovedKeyUse *KeyUse
	// scratch is reused for hashing rows.
	scratch bytes.Buffer

	// importsFormerBlob is set while the command imports a key that is wrapped under the former
	// DKEK instead of the current one. See [KeyImport.Former].
	importsFormerBlob bool
	// skipResultRecord prevents a refusal from being recorded under the request ID, so that the
	// request can be retried with a different body. This is needed during a rekey. A device that
	// still has the former DKEK may generate a key, which is then refused. The same request can still
	// succeed on a device that has the current DKEK.
	skipResultRecord bool
	// validateOnly is set if the caller needs to know only whether the command is refused. The body
	// may then return after its last check, without writing anything.
	validateOnly bool
	// isDryRun is set by [dryRun], whose caller needs to know which approvals the command is missing.
	isDryRun bool
}

// newTxn starts a transaction that applies c to v at the given log index. Its log time is not before
// that of v, even if the clock of the leader that stamped c is behind. Only [Recover] and [TimeReset]
// set it back.
func newTxn(v *View, index uint64, c Command) *txn {
	return &txn{
		View:     *v,
		before:   v,
		nextMeta: *v.meta,
		logIndex: index,
		now:      max(c.Time, v.meta.Time),
		command:  c,
	}
}

// commit returns the state after the command. The new View contains no pointer into t, so it keeps
// neither the transaction nor the previous View in memory.
func (t *txn) commit() *View {
	meta := t.nextMeta
	next := &View{tables: t.tables, meta: &meta, clusterRow: t.View.clusterRow}
	next.versionCounts = t.before.versionCounts.withChanges(t.changes, t.before, next)
	return next
}

// checkAndApply runs the checks that are common to all kinds of commands, and then applies the
// body. After a refusal, t may contain partial writes and must not be committed.
func (t *txn) checkAndApply() (Value, *Error) {
	if t.command.Request == (RequestID{}) {
		return Value{}, refuse(BadRequest, "internal error: invalid command: the request ID is missing")
	}
	if t.command.Time <= 0 {
		return Value{}, refuse(BadRequest, "internal error: invalid command: the leader did not add a timestamp")
	}
	if t.command.Body.Kind() != KindInit {
		if _, ok := t.Cluster(); !ok {
			return Value{}, refuse(WrongState, "the cluster is not initialised yet").WithCause(cause.NotInitialised)
		}
	}
	if minVersion := t.command.minVersion(); minVersion > t.clusterVersion() {
		return Value{}, refuse(WrongState, "this feature is unavailable until the cluster is upgraded (command kind "+
			"%d needs command version %d, the cluster is at %d)",
			t.command.Body.Kind(), minVersion, t.clusterVersion()).WithCause(cause.CommandVersionTooLow)
	}
	if err := t.command.Workload.validate(); err != nil {
		return Value{}, err
	}
	if err := t.checkClientNotExpired(t.command.Actor.Who); err != nil {
		return Value{}, err
	}

	if t.mayNeedPermit(t.command.Body) {
		return t.applyUnderDualControl()
	}
	return t.command.Body.apply(t)
}

// clusterVersion returns the cluster's command version. Unlike [View.CommandVersion], it returns 1
// if there is no cluster yet, so that [Init] is allowed.
func (v *View) clusterVersion() uint64 {
	if cluster, ok := v.Cluster(); ok {
		return cluster.Version
	}
	return 1
}

// putRow inserts r into its table, or replaces the row that has the same primary key. It updates
// the table's row count, hash sum and secondary key order, and the indexes. The table may retain
// r, so the caller must not modify r afterwards.
func (t *txn) putRow(r row) {
	table, key := r.table(), r.primaryKey()
	rowHash := hashRow(r, &t.scratch)
	t.nextMeta.Sums[table].add(rowHash)
	t.nextMeta.Counts[table]++

	// hashRow has left its input in t.scratch: a fixed prefix, a byte for the table, and r's encoding.
	encoded := t.scratch.Bytes()[len(rowHashDomain)+1:]
	scratchRow := newRow(table)
	stored := chooseStoredForm(r, encoded, scratchRow)

	var oldRow row
	replaced := t.tables.put(table, byPrimaryKey, key, stored)
	if replaced.exists() {
		oldRow = replaced.borrow(scratchRow) // decodes the row if necessary
		t.untrackRow(replaced, oldRow)
	}
	if r, ok := r.(secondaryKeyRow); ok {
		// The table has a second tree, which is sorted by the secondary key and refers to the same
		// rows.
		t.tables.put(table, bySecondaryKey, r.secondaryKey(), stored.secondaryRef(key))
	}
	t.updateIndexes(key, oldRow, r)
	if cluster, ok := r.(*Cluster); ok {
		t.View.clusterRow = cluster // the view caches this row
	}
	t.recordChange(table, key, false /* removed */)
}

// chooseStoredForm returns the form in which a table stores r. It prefers the packed form, which is the
// given encoding, because that uses less memory than r itself. It overwrites scratchRow.
//
// A row can be packed only if unpackRow can decode it again. unpackRow supports only the most numerous
// types of row. It also rejects the result of a refused command, because hashRow omits the error
// message from the encoding, and packing would lose that message.
func chooseStoredForm(r row, encoded []byte, scratchRow row) storedRow {
	canUnpack := unpackRow(encoded, scratchRow, aliasBytes)
	if !canUnpack {
		return storedRow{decoded: r}
	}
	return storedRow{packed: encoded}
}

// removeRow removes the row that has the table and primary key of r. It does nothing if there is no
// such row.
func (t *txn) removeRow(r row) {
	table, key := r.table(), r.primaryKey()
	removed := t.tables.remove(table, byPrimaryKey, key)
	if !removed.exists() {
		return
	}
	oldRow := removed.borrow(newRow(table))
	t.untrackRow(removed, oldRow)
	t.updateIndexes(key, oldRow, nil /* new row */)
	t.recordChange(table, key, true /* removed */)
}

// untrackRow takes a replaced or removed row out of its table's hash sum, row count and secondary
// key order. stored and oldRow are the stored and the decoded form of that row.
func (t *txn) untrackRow(stored storedRow, oldRow row) {
	table := oldRow.table()
	t.nextMeta.Sums[table].sub(stored.hash(table, &t.scratch))
	t.nextMeta.Counts[table]--
	if oldRow, ok := oldRow.(secondaryKeyRow); ok {
		t.tables.remove(table, bySecondaryKey, oldRow.secondaryKey())
	}
}

// recordChange appends a change to t.changes, unless the row is a request result or audit record.
func (t *txn) recordChange(table Table, key string, removed bool) {
	if table != TableRequests && table != TableAudit {
		t.changes = append(t.changes, Change{Table: table, Key: []byte(key), Removed: removed})
	}
}

// rowCount returns the number of rows in a table. Unlike [View.Count], it includes the writes of
// this transaction.
func (t *txn) rowCount(table Table) int { return int(t.nextMeta.Counts[table]) }

// trimTable removes rows from the start of a table, in the given order, until at most limit rows
// remain. If canRemove is not nil, the rows for which it returns false are skipped, and the table
// may remain above the limit. canRemove is not called again once enough rows have been found, so a
// result of true means that the row will be removed.
func (t *txn) trimTable(table Table, order keyOrder, limit int, canRemove func(row) bool) {
	var toRemove []row
	excess := t.rowCount(table) - limit
	if excess <= 0 {
		return
	}
	for r := range scanRows[row](&t.View, table, order, "" /* start */) {
		if canRemove == nil || canRemove(r) {
			toRemove = append(toRemove, r)
		}
		if len(toRemove) == excess {
			break
		}
	}
	for _, r := range toRemove {
		t.removeRow(r)
	}
}

// cluster returns the cluster's row. checkAndApply ensures that the row exists before it applies
// any body other than [Init].
func (t *txn) cluster() *Cluster {
	cluster, _ := t.Cluster()
	return cluster
}

// updateCluster calls update with a shallow copy of the cluster's row, and then writes that copy.
func (t *txn) updateCluster(update func(*Cluster)) {
	next := *t.cluster()
	update(&next)
	t.putRow(&next)
}

func isZeroNodeID(id dkek.NodeID) bool { return id == dkek.NodeID{} }

// TimeResetSince is the first command version that has [TimeReset], [Destroy.Deadline] and [Version.DeleteWait].
const TimeResetSince = 15

// TimeReset is the command that sets the log time to its own timestamp, after most clocks were ahead. It also
// corrects the expiry times and schedules that were computed from the wrong time. Pending deletions keep their
// deadlines, because nodes measure those periods in running time.
//
// A member can request it only if that sets the log time back. An operator always can, because nodes may have come to
// trust a wrong time that never reached the log.
type TimeReset struct {
	// Previous is the wrong time as of now, if that is later than the log time, which stands still in an idle log.
	Previous int64 `cbor:"1,keyasint,omitempty"`
}

// Kind implements [Body].
func (*TimeReset) Kind() Kind { return KindTimeReset }

func (b *TimeReset) apply(t *txn) (Value, *Error) {
	if err := t.requireMemberOrOperator(); err != nil {
		return Value{}, err
	}
	previous := max(t.nextMeta.Time, b.Previous)
	if t.requireMember() == nil && t.command.Time >= t.nextMeta.Time {
		return Value{}, refuse(WrongState, "the log time is not ahead of the clocks")
	}
	t.now = t.command.Time
	t.updateCluster(func(c *Cluster) { c.TimeReset, c.Replaced = t.now, min(c.Replaced, t.now) })
	t.audit("time reset", t.cluster().Name, "" /* detail */, newAttrs("log_time", formatUnixMilli(previous)))

	for _, client := range slices.Collect(t.Clients()) {
		if client.EndSet > t.now && client.Ends > client.EndSet {
			corrected := *client
			corrected.setExpiry(t.now, max(client.Ends-(previous-t.now), 1 /* 0 means never */), 0 /* validFor */)
			t.putRow(&corrected)
		}
	}
	const cause = "it was created while the clocks were ahead"
	for _, token := range slices.Collect(t.Tokens()) {
		if token.Expires-t.now > MaxJoinTokenTTL.Milliseconds() {
			t.removeRow(token)
			t.audit("token remove", token.Name, cause, token.auditAttrs())
		}
	}
	for _, ceremony := range t.listOpenCeremonies() {
		if ceremony.Expires-t.now > MaxCeremonyTTL.Milliseconds() {
			t.closeCeremony(ceremony, OutcomeVoid, cause)
		}
	}
	t.rescheduleAfterRecovery()
	return Value{}, nil
}

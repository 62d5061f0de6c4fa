package fsm

import (
	"iter"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// A View is the replicated state as it was after one log entry had been applied. It is immutable,
// and safe for concurrent use. Successive views share most of their memory, so a View is cheap to
// obtain, and holding one retains only the data that has changed since.
//
// The state consists of tables of rows. Each table is sorted by a primary key, and some also by a unique
// secondary key. Tables that record a history drop their old rows, and the rest are called retained.
//
// The rows that a View returns may be shared with other callers, and must not be modified. Two
// lookups of the same row may return different pointers. A method that looks up one row also
// reports whether that row exists.
type View struct {
	tables tableSet
	meta   *stateMeta // the state outside the tables, such as the log index and the log time
	// clusterRow caches the row of TableCluster, which every key operation reads. It is nil until
	// the cluster has been initialised.
	clusterRow *Cluster
	// versionCounts holds statistics on the key versions. While a command is being applied to its working
	// copy of the View (see [txn]), they still describe the state before that command.
	versionCounts versionCounts
}

// emptyView returns the state before the first command.
func emptyView() *View { return &View{tables: newTableSet(), meta: new(stateMeta)} }

// getRow returns the row with the given primary key. T must be the row type of the table.
func getRow[T row](v *View, table Table, key string) (T, bool) {
	return getRowBy[T](v, table, byPrimaryKey, key)
}

// getRowBy is like getRow, but order selects whether key is a primary or a secondary key.
func getRowBy[T row](v *View, table Table, order keyOrder, key string) (T, bool) {
	if stored, ok := v.tables.find(table, order, key); ok {
		r, ok := stored.load(table).(T)
		return r, ok
	}
	var zero T
	return zero, false
}

// fromFirstRow is the start key for a scan of a whole table.
const fromFirstRow = ""

// scanRows returns an iterator over the rows of a table in the given order, beginning with the
// first row whose key is not less than start. T must be the row type of the table, or the interface [row].
func scanRows[T row](v *View, table Table, order keyOrder, start string) iter.Seq[T] {
	return func(yield func(T) bool) {
		for _, stored := range v.tables.scanFrom(table, order, start) {
			if !yield(stored.load(table).(T)) {
				return
			}
		}
	}
}

// Index returns the log index of the last entry that the view includes.
func (v *View) Index() uint64 { return v.meta.Index }

// Time returns the log time in Unix milliseconds. The log time follows the times at which leaders
// stamped the commands, but does not decrease, except in a recovery or restore (see [Recover]).
func (v *View) Time() int64 { return v.meta.Time }

// Digest returns a hash of the state. It is the same on all nodes that have applied the same
// commands.
func (v *View) Digest() dkek.Hash {
	return v.meta.digest()
}

// Count returns the number of rows in a table, or 0 if the table is unknown. In a partial view, it
// includes the rows that were not loaded.
func (v *View) Count(table Table) int {
	if table > lastTable {
		return 0
	}
	return int(v.meta.Counts[table])
}

// Cluster returns the row that describes the cluster as a whole. It exists once an [Init] has been
// applied.
func (v *View) Cluster() (*Cluster, bool) {
	return v.clusterRow, v.clusterRow != nil
}

// Incarnation returns the cluster's incarnation, or 0 if there is no cluster yet.
func (v *View) Incarnation() uint64 {
	if cluster, ok := v.Cluster(); ok {
		return cluster.Incarnation
	}
	return 0
}

// Member returns the current member with the given ID. For removed members, see [View.Removed].
func (v *View) Member(id dkek.NodeID) (*Member, bool) {
	return getRow[*Member](v, TableMembers, string(id[:]))
}

// MemberByFingerprint returns the member whose current node key has the given fingerprint.
func (v *View) MemberByFingerprint(fingerprint dkek.Fingerprint) (*Member, bool) {
	for m := range v.Members() {
		if m.Fingerprint == fingerprint {
			return m, true
		}
	}
	return nil, false
}

// Members returns an iterator over the current members, in the order of their IDs.
func (v *View) Members() iter.Seq[*Member] {
	return scanRows[*Member](v, TableMembers, byPrimaryKey, fromFirstRow)
}

// Removed returns the record of a removed member. The state retains the latest [MaxRemovedMembers]
// of these records.
func (v *View) Removed(id dkek.NodeID) (*Removed, bool) {
	return getRow[*Removed](v, TableRemoved, string(id[:]))
}

// RemovedMembers returns an iterator over the records of removed members, in the order of their IDs.
func (v *View) RemovedMembers() iter.Seq[*Removed] {
	return scanRows[*Removed](v, TableRemoved, byPrimaryKey, fromFirstRow)
}

// MemberChanges returns an iterator over the retained membership changes whose number is at least
// from, in ascending order.
func (v *View) MemberChanges(from uint64) iter.Seq[*MemberChange] {
	return scanRows[*MemberChange](v, TableChanges, byPrimaryKey, uint64Key(from))
}

// Token returns the join token whose public key has the given fingerprint. The token may have
// expired.
func (v *View) Token(fingerprint dkek.Fingerprint) (*Token, bool) {
	return getRow[*Token](v, TableTokens, string(fingerprint[:]))
}

// Tokens returns an iterator over the join tokens, some of which may have expired.
func (v *View) Tokens() iter.Seq[*Token] {
	return scanRows[*Token](v, TableTokens, byPrimaryKey, fromFirstRow)
}

// Client returns the client with the given fingerprint. The client may have expired.
func (v *View) Client(fingerprint dkek.Fingerprint) (*Client, bool) {
	return getRow[*Client](v, TableClients, string(fingerprint[:]))
}

// Clients returns an iterator over the clients, in the order of their fingerprints.
func (v *View) Clients() iter.Seq[*Client] {
	return scanRows[*Client](v, TableClients, byPrimaryKey, fromFirstRow)
}

// Operator returns the current operator whose key has the given fingerprint.
func (v *View) Operator(fingerprint dkek.Fingerprint) (Operator, bool) {
	if cluster, ok := v.Cluster(); ok {
		return cluster.Operators.Find(fingerprint)
	}
	return Operator{}, false
}

// OperatorChanges returns an iterator over the history of the operator set and the cluster's policy,
// in ascending order, beginning with the record numbered from. Record 1 is the initial set.
func (v *View) OperatorChanges(from uint64) iter.Seq[*OperatorSetRecord] {
	return scanRows[*OperatorSetRecord](v, TableGoverns, byPrimaryKey, uint64Key(from))
}

// Sharing returns the sharing of the DKEK with the given epoch and attempt.
func (v *View) Sharing(epoch, attempt uint64) (*SharingRow, bool) {
	return getRow[*SharingRow](v, TableSharings, sharingKey(epoch, attempt))
}

// ProvenSharing returns the current sharing of the DKEK. There is none until the first sharing has
// been proven.
func (v *View) ProvenSharing() (*SharingRow, bool) {
	if cluster, ok := v.Cluster(); ok && cluster.Proven.Epoch != 0 {
		return v.Sharing(cluster.Proven.Epoch, cluster.Proven.Attempt)
	}
	return nil, false
}

// Sharings returns an iterator over the retained sharings, in ascending order of epoch and attempt.
func (v *View) Sharings() iter.Seq[*SharingRow] {
	return scanRows[*SharingRow](v, TableSharings, byPrimaryKey, fromFirstRow)
}

// Ceremony returns the open or closed ceremony with the given ID.
func (v *View) Ceremony(id CeremonyID) (*Ceremony, bool) {
	return getRow[*Ceremony](v, TableCeremonies, string(id[:]))
}

// Ceremonies returns an iterator over the retained ceremonies, in the order in which they were
// opened.
func (v *View) Ceremonies() iter.Seq[*Ceremony] {
	return scanRows[*Ceremony](v, TableCeremonies, bySecondaryKey, fromFirstRow)
}

// Key returns the key with the given name. It also finds a destroyed key, whose row remains so that
// the name is not reused.
func (v *View) Key(name string) (*Key, bool) { return getRow[*Key](v, TableKeys, name) }

// KeyByID returns the key with the given ID.
func (v *View) KeyByID(id KeyID) (*Key, bool) {
	return getRowBy[*Key](v, TableKeys, bySecondaryKey, string(id[:]))
}

// Keys returns an iterator over the keys whose names begin with prefix, in the order of their
// names. It skips the names that are not greater than after. To paginate, pass an empty after for
// the first page, and then the last name of the previous page.
func (v *View) Keys(prefix, after string) iter.Seq[*Key] {
	return func(yield func(*Key) bool) {
		for k := range scanRows[*Key](v, TableKeys, byPrimaryKey, scanStartName(prefix, after)) {
			if !strings.HasPrefix(k.Name, prefix) || !yield(k) {
				return
			}
		}
	}
}

// scanStartName returns the name at which to start a scan for the names that begin with prefix and
// are greater than after.
func scanStartName(prefix, after string) string {
	if after != "" && after >= prefix {
		return after + "\x00" // the smallest string that is greater than after
	}
	return prefix
}

// Version returns version n of the key with the given ID.
func (v *View) Version(id KeyID, n uint64) (*Version, bool) {
	return getRow[*Version](v, TableVersions, versionRowKey(id, n))
}

// borrowVersion is like [View.Version], but avoids allocations, and returns nil if the version does
// not exist. It may decode the row into scratch and return scratch. The byte slices of the result may
// alias the table's memory, and must not be retained.
func (v *View) borrowVersion(ref VersionRef, scratch *Version) *Version {
	if stored, ok := v.tables.find(TableVersions, byPrimaryKey, versionRowKey(ref.Key, ref.N)); ok {
		return stored.borrow(scratch).(*Version)
	}
	return nil
}

// Versions returns an iterator over the versions of a key, in ascending order of their numbers.
func (v *View) Versions(id KeyID) iter.Seq[*Version] {
	return func(yield func(*Version) bool) {
		for rowKey, stored := range v.tables.scanFrom(TableVersions, byPrimaryKey, string(id[:])) {
			keyID := KeyID(rowKey) // the row's primary key is the key ID followed by the version number
			if keyID != id {
				return
			}
			if !yield(stored.load(TableVersions).(*Version)) {
				return
			}
		}
	}
}

// AllVersions returns an iterator over the versions of all keys, ordered by key ID and version
// number. It begins after the given version, or with the first version if after is zero.
func (v *View) AllVersions(after VersionRef) iter.Seq[*Version] {
	start := versionRowKey(after.Key, after.N)
	return func(yield func(*Version) bool) {
		for version := range scanRows[*Version](v, TableVersions, byPrimaryKey, start) {
			if version.Ref() != after && !yield(version) {
				return
			}
		}
	}
}

// VersionByRequest returns the key version that was created by the request with the given ID.
func (v *View) VersionByRequest(id RequestID) (*Version, bool) {
	return getRowBy[*Version](v, TableVersions, bySecondaryKey, string(id[:]))
}

// Tombstone returns the record of the destruction of version n of a key.
func (v *View) Tombstone(id KeyID, n uint64) (*Tombstone, bool) {
	return getRow[*Tombstone](v, TableTombstones, versionRowKey(id, n))
}

// Tombstones returns an iterator over the records of destroyed key versions.
func (v *View) Tombstones() iter.Seq[*Tombstone] {
	return scanRows[*Tombstone](v, TableTombstones, byPrimaryKey, fromFirstRow)
}

// Aborted returns the record that a request to create a key was aborted. Such a request may have
// left a key object in the device of one node, which has to delete it.
//
// The record is removed when that node confirms the deletion or is removed from the cluster. A recovery
// can also remove the record, because a log entry that the recovery discarded may have created a key from
// the object after all (see [RecoverStatement.Wait]).
func (v *View) Aborted(id RequestID) (*Aborted, bool) {
	return getRow[*Aborted](v, TableAborts, string(id[:]))
}

// Aborts returns an iterator over the aborted requests whose objects are not yet confirmed as
// deleted. See [View.Aborted].
func (v *View) Aborts() iter.Seq[*Aborted] {
	return scanRows[*Aborted](v, TableAborts, byPrimaryKey, fromFirstRow)
}

// Audit returns an iterator over the retained audit records whose sequence number is at least from,
// in ascending order.
func (v *View) Audit(from uint64) iter.Seq[*AuditRecord] {
	return scanRows[*AuditRecord](v, TableAudit, byPrimaryKey, uint64Key(from))
}

// AuditHead returns the sequence number and the hash of the latest audit record.
func (v *View) AuditHead() (uint64, dkek.Hash) {
	return v.meta.AuditSeq, v.meta.AuditHead
}

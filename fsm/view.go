package fsm

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// View is the state at one applied index. It never changes, costs little to take and
// holds memory only while it is referenced. Rows that it returns are shared: do not
// change them. Two calls need not return the same pointer for a row. Safe for concurrent use.
type View struct {
	tables        tableSet
	meta          *stateMeta
	clusterRow    *Cluster         // every use of a key needs this row; nil: there is none
	versionCounts versionCounts    // in a command: of the state before it
	unloadedRows  *backingSnapshot // see ReadBackupPartial; nil: the tables have all rows
}

func emptyView() *View { return &View{tables: newTableSet(), meta: new(stateMeta)} }

func getRow[T row](v *View, table Table, key string) (T, bool) {
	return getRowBy[T](v, table, byPrimaryKey, key)
}

func getRowBy[T row](v *View, table Table, by keyOrder, key string) (T, bool) {
	if found, ok := v.tables.find(table, by, key); ok {
		r, ok := found.load(table).(T)
		return r, ok
	}
	var none T
	return none, false
}

// scanRows yields rows as tables.scanFrom does.
func scanRows[T row](v *View, table Table, by keyOrder, from string) iter.Seq[T] {
	return func(yield func(T) bool) {
		for _, r := range v.tables.scanFrom(table, by, from) {
			if !yield(r.load(table).(T)) {
				return
			}
		}
	}
}

// Index is the applied index that this view shows.
func (v *View) Index() uint64 { return v.meta.Index }

// Time is the log's time in Unix milliseconds. Only a [Recover] sets it back.
func (v *View) Time() int64 { return v.meta.Time }

// Digest is the same on all nodes that applied the same commands.
func (v *View) Digest() dkek.Hash {
	return v.meta.digest()
}

// Count is the number of rows of a table.
func (v *View) Count(table Table) int {
	if table > lastTable {
		return 0
	}
	return int(v.meta.Counts[table])
}

// Cluster returns the cluster's row; false before Init.
func (v *View) Cluster() (*Cluster, bool) {
	return v.clusterRow, v.clusterRow != nil
}

// Incarnation returns that of the cluster, or 0 if the state has none yet.
func (v *View) Incarnation() uint64 {
	if cluster, ok := v.Cluster(); ok {
		return cluster.Incarnation
	}
	return 0
}

// Member returns a member by ID. Removed ones are not members.
func (v *View) Member(id dkek.NodeID) (*Member, bool) {
	return getRow[*Member](v, TableMembers, string(id[:]))
}

// MemberByFingerprint returns the member whose key has this fingerprint.
func (v *View) MemberByFingerprint(f dkek.Fingerprint) (*Member, bool) {
	for m := range v.Members() {
		if m.Fingerprint == f {
			return m, true
		}
	}
	return nil, false
}

// Members yields all members, in the order of their IDs.
func (v *View) Members() iter.Seq[*Member] {
	return scanRows[*Member](v, TableMembers, byPrimaryKey, "")
}

// Removed returns what is remembered of a member that was removed.
func (v *View) Removed(id dkek.NodeID) (*Removed, bool) {
	return getRow[*Removed](v, TableRemoved, string(id[:]))
}

// RemovedMembers yields all removed members that are remembered.
func (v *View) RemovedMembers() iter.Seq[*Removed] {
	return scanRows[*Removed](v, TableRemoved, byPrimaryKey, "")
}

// MemberChanges yields the chain of membership changes from a number on.
func (v *View) MemberChanges(from uint64) iter.Seq[*MemberChange] {
	return scanRows[*MemberChange](v, TableChanges, byPrimaryKey, uint64Key(from))
}

// Token returns a join token by the fingerprint of its public key, even if it has expired.
func (v *View) Token(f dkek.Fingerprint) (*Token, bool) {
	return getRow[*Token](v, TableTokens, string(f[:]))
}

// Tokens yields all join tokens.
func (v *View) Tokens() iter.Seq[*Token] { return scanRows[*Token](v, TableTokens, byPrimaryKey, "") }

// Client returns a client by its key's fingerprint.
func (v *View) Client(f dkek.Fingerprint) (*Client, bool) {
	return getRow[*Client](v, TableClients, string(f[:]))
}

// Clients yields all clients, in the order of their fingerprints.
func (v *View) Clients() iter.Seq[*Client] {
	return scanRows[*Client](v, TableClients, byPrimaryKey, "")
}

// Operator returns an operator by its key's fingerprint.
func (v *View) Operator(f dkek.Fingerprint) (Operator, bool) {
	if cluster, ok := v.Cluster(); ok {
		return cluster.Operators.Find(f)
	}
	return Operator{}, false
}

// OperatorChanges yields the chain of govern records from a number on.
func (v *View) OperatorChanges(from uint64) iter.Seq[*OperatorSetRecord] {
	return scanRows[*OperatorSetRecord](v, TableGoverns, byPrimaryKey, uint64Key(from))
}

// Sharing returns a sharing by epoch and attempt.
func (v *View) Sharing(epoch, attempt uint64) (*SharingRow, bool) {
	return getRow[*SharingRow](v, TableSharings, sharingKey(epoch, attempt))
}

// ProvenSharing returns the sharing that is in force; false while there is none.
func (v *View) ProvenSharing() (*SharingRow, bool) {
	if cluster, ok := v.Cluster(); ok && cluster.Proven.Epoch != 0 {
		return v.Sharing(cluster.Proven.Epoch, cluster.Proven.Attempt)
	}
	return nil, false
}

// Sharings yields all sharings that are remembered, the oldest first.
func (v *View) Sharings() iter.Seq[*SharingRow] {
	return scanRows[*SharingRow](v, TableSharings, byPrimaryKey, "")
}

// Ceremony returns a ceremony by ID.
func (v *View) Ceremony(id CeremonyID) (*Ceremony, bool) {
	return getRow[*Ceremony](v, TableCeremonies, string(id[:]))
}

// Ceremonies yields all ceremonies that are remembered, in the order of their
// opening.
func (v *View) Ceremonies() iter.Seq[*Ceremony] {
	return scanRows[*Ceremony](v, TableCeremonies, bySecondaryKey, "")
}

// Key returns a key by name, even if it is destroyed: names are never used again.
func (v *View) Key(name string) (*Key, bool) { return getRow[*Key](v, TableKeys, name) }

// KeyByID returns a key by ID.
func (v *View) KeyByID(id KeyID) (*Key, bool) {
	return getRowBy[*Key](v, TableKeys, bySecondaryKey, string(id[:]))
}

// Keys yields the keys whose names begin with prefix and come after the name after, in
// the order of names. For the next page, after is the name of this page's last key.
func (v *View) Keys(prefix, after string) iter.Seq[*Key] {
	return func(yield func(*Key) bool) {
		for k := range scanRows[*Key](v, TableKeys, byPrimaryKey, scanStartName(prefix, after)) {
			if !strings.HasPrefix(k.Name, prefix) || !yield(k) {
				return
			}
		}
	}
}

// scanStartName returns the lowest name that has a prefix and comes after a name.
func scanStartName(prefix, after string) string {
	if after != "" && after >= prefix {
		return after + "\x00"
	}
	return prefix
}

// Version returns one version of a key.
func (v *View) Version(id KeyID, n uint64) (*Version, bool) {
	return getRow[*Version](v, TableVersions, versionRowKey(id, n))
}

// borrowVersion returns a version as [record.borrow] does, or nil.
func (v *View) borrowVersion(ref VersionRef, spare *Version) *Version {
	if x, ok := v.tables.find(TableVersions, byPrimaryKey, versionRowKey(ref.Key, ref.N)); ok {
		return x.borrow(spare).(*Version)
	}
	return nil
}

// Versions yields a key's versions, the oldest first.
func (v *View) Versions(id KeyID) iter.Seq[*Version] {
	return func(yield func(*Version) bool) {
		for key, x := range v.tables.scanFrom(TableVersions, byPrimaryKey, string(id[:])) {
			if KeyID(key) != id || !yield(x.load(TableVersions).(*Version)) {
				return
			}
		}
	}
}

// AllVersions yields every version of every key, by key ID and number. It begins
// after the given version, or at the start if that is zero.
func (v *View) AllVersions(after VersionRef) iter.Seq[*Version] {
	from := versionRowKey(after.Key, after.N)
	return func(yield func(*Version) bool) {
		for r := range scanRows[*Version](v, TableVersions, byPrimaryKey, from) {
			if r.Ref() != after && !yield(r) {
				return
			}
		}
	}
}

// VersionsWith yields the versions in which one of these values may be a field: all in which one is, and
// some others. That is far quicker than [View.AllVersions], but still goes through all versions.
func (v *View) VersionsWith(values ...[]byte) iter.Seq[*Version] {
	return func(yield func(*Version) bool) {
		for _, x := range v.tables.scanFrom(TableVersions, byPrimaryKey, "") {
			if slices.ContainsFunc(values, x.mayContain) && !yield(x.load(TableVersions).(*Version)) {
				return
			}
		}
	}
}

// VersionByRequest returns the version that a request made.
func (v *View) VersionByRequest(id RequestID) (*Version, bool) {
	return getRowBy[*Version](v, TableVersions, bySecondaryKey, string(id[:]))
}

// Tombstone returns what is recorded of a version's destruction.
func (v *View) Tombstone(id KeyID, n uint64) (*Tombstone, bool) {
	return getRow[*Tombstone](v, TableTombstones, versionRowKey(id, n))
}

// Tombstones yields all tombstones.
func (v *View) Tombstones() iter.Seq[*Tombstone] {
	return scanRows[*Tombstone](v, TableTombstones, byPrimaryKey, "")
}

// Aborted returns the abort of a request.
func (v *View) Aborted(id RequestID) (*Aborted, bool) {
	return getRow[*Aborted](v, TableAborts, string(id[:]))
}

// Aborts yields all aborts that are not confirmed yet.
func (v *View) Aborts() iter.Seq[*Aborted] {
	return scanRows[*Aborted](v, TableAborts, byPrimaryKey, "")
}

// Audit yields the audit records from a number on.
func (v *View) Audit(from uint64) iter.Seq[*AuditRecord] {
	return scanRows[*AuditRecord](v, TableAudit, byPrimaryKey, uint64Key(from))
}

// AuditHead returns the number and hash of the newest audit record.
func (v *View) AuditHead() (uint64, dkek.Hash) {
	return v.meta.AuditSeq, v.meta.AuditHead
}

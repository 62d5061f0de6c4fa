package fsm

import (
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
)

// Table numbers a table of the state; snapshots and digests use the number.
type Table uint8

const (
	TableCluster    Table = 1
	TableMembers    Table = 2
	TableRemoved    Table = 3
	TableChanges    Table = 4
	TableTokens     Table = 5
	TableClients    Table = 6
	TableGoverns    Table = 7
	TableSharings   Table = 8
	TableCeremonies Table = 9
	TableKeys       Table = 10
	TableVersions   Table = 11
	TableTombstones Table = 12
	TableCoverage   Table = 13
	TableAborts     Table = 14
	TableRequests   Table = 15
	TableAudit      Table = 16
	TableRules      Table = 17 // since version 6

	TableFormerDevices Table = 18 // since version 8

	TableCertificates Table = 19 // since version 9
	TableIssuers      Table = 20 // since version 9
	TableSchedules    Table = 21 // since version 9

	TableAttestations Table = 22 // since version 11

	TableRemovedClients Table = 23 // since version 13

	lastTable = TableRemovedClients
)

var tableNames = [lastTable + 1]string{"root", "cluster", "members", "removed", "changes", "tokens", "clients", "governs", "sharings",
	"ceremonies", "keys", "versions", "tombstones", "coverage", "aborts", "requests", "audit", "rules", "former devices",
	"certificates", "issuers", "schedules", "attestations", "removed clients"}

func (t Table) String() string {
	if t > lastTable {
		return fmt.Sprintf("table %d", uint8(t))
	}
	return tableNames[t]
}

// newRow returns an empty row of a table.
func newRow(table Table) row {
	switch table {
	case TableCluster:
		return new(Cluster)
	case TableMembers:
		return new(Member)
	case TableRemoved:
		return new(Removed)
	case TableChanges:
		return new(MemberChange)
	case TableTokens:
		return new(Token)
	case TableClients:
		return new(Client)
	case TableGoverns:
		return new(OperatorSetRecord)
	case TableSharings:
		return new(SharingRow)
	case TableCeremonies:
		return new(Ceremony)
	case TableKeys:
		return new(Key)
	case TableVersions:
		return new(Version)
	case TableTombstones:
		return new(Tombstone)
	case TableCoverage:
		return new(Coverage)
	case TableAborts:
		return new(Aborted)
	case TableRequests:
		return new(requestRow)
	case TableAudit:
		return new(AuditRecord)
	case TableRules:
		return new(RuleRecord)
	case TableFormerDevices:
		return new(FormerDevice)
	case TableCertificates:
		return new(Certificate)
	case TableIssuers:
		return new(IssuerChain)
	case TableSchedules:
		return new(Schedule)
	case TableAttestations:
		return new(Attestation)
	case TableRemovedClients:
		return new(RemovedClient)
	}
	return nil
}

// row is one row of a table. Rows are immutable once put: a change puts a copy.
type row interface {
	table() Table
	primaryKey() string // raw bytes
}

// secondaryKeyRow is a row that can be found by a second unique key as well.
type secondaryKeyRow interface {
	row
	secondaryKey() string // raw bytes
}

// stateMeta is the part of the state that is in no table: the applied index, the log's
// time, the count and sum of each table, and the newest audit record's place.
type stateMeta struct {
	Index  uint64 // applied
	Time   int64  // the log's, Unix milliseconds
	Counts [lastTable + 1]uint64
	Sums   [lastTable + 1]tableSum
	// AuditSeq and AuditHead are the newest audit record's. They stay when that
	// record is removed.
	AuditSeq  uint64
	AuditHead dkek.Hash
}

// numEncodedTables is the number of tables in snapshots and digests. Empty tables at the end, after that of the
// audit records, are left out: a state without their rows is the same as in builds that do not know them.
func (r *stateMeta) numEncodedTables() int {
	last := lastTable
	for last > TableAudit && r.Counts[last] == 0 {
		last--
	}
	return int(last)
}

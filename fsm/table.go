package fsm

import (
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
)

// A Table identifies one of the tables of which the replicated state consists. All rows of a table
// have the same type (see newRow). Snapshots and the hash of the state ([View.Digest]) depend on the
// numbers of the tables, so these never change. The number 0 is reserved for the indexes (see
// tableIndexes).
type Table uint8

const (
	TableCluster    Table = 1  // the single [Cluster] row
	TableMembers    Table = 2  // current members
	TableRemoved    Table = 3  // removed members
	TableChanges    Table = 4  // the history of membership changes
	TableTokens     Table = 5  // join tokens
	TableClients    Table = 6  // clients and their permissions
	TableGoverns    Table = 7  // the history of the operator set and the cluster's policy
	TableSharings   Table = 8  // sharings of the DKEK
	TableCeremonies Table = 9  // open and closed ceremonies
	TableKeys       Table = 10 // keys, without their versions
	TableVersions   Table = 11 // key versions, with the wrapped keys
	TableTombstones Table = 12 // destroyed key versions, and the nodes yet to confirm their erasure
	TableCoverage   Table = 13 // which devices hold each key version
	TableAborts     Table = 14 // aborted key creations whose objects have yet to be deleted from a device
	TableRequests   Table = 15 // the results of recent requests, for recognising retries
	TableAudit      Table = 16 // recent audit records
	TableRules      Table = 17 // the history of the keys' approval rules; since command version 6

	// Since command version 8.
	TableFormerDevices Table = 18 // devices that left the cluster with a DKEK, or were recorded as lost

	// Since command version 9.
	TableCertificates Table = 19 // the certificates of key versions
	TableIssuers      Table = 20 // X.509 issuer chains, which certificates and attestations share
	TableSchedules    Table = 21 // the rotation schedules of keys

	// Since command version 11.
	TableAttestations Table = 22 // devices' signed statements about key versions

	// Since command version 13.
	TableRemovedClients Table = 23 // the fingerprints of removed clients
	TableInherited      Table = 24 // the records that a rebuild took over from the previous cluster

	// Since command version 15.
	TableEncryptions Table = 25 // how many messages AES versions have encrypted
	TableCAs         Table = 26 // the summaries of the following three tables, for each key
	TableIssued      Table = 27 // the certificates that keys have issued
	TableRevocations Table = 28 // the entries of the keys' certificate revocation lists (CRLs)
	TableCRLs        Table = 29 // the last CRL of each key version

	lastTable = TableCRLs
)

// tableNames contains the name of each table, indexed by its number. "root" is a placeholder for
// the reserved number 0.
var tableNames = [lastTable + 1]string{
	"root", "cluster", "members", "removed", "changes", "tokens", "clients", "governs", "sharings",
	"ceremonies", "keys", "versions", "tombstones", "coverage", "aborts", "requests", "audit", "rules",
	"former devices", "certificates", "issuers", "schedules", "attestations", "removed clients", "inherited",
	"encryptions", "CAs", "issued certificates", "revocations", "CRLs",
}

// String returns the name of the table, for use in messages.
func (t Table) String() string {
	if t > lastTable {
		return fmt.Sprintf("table %d", uint8(t))
	}
	return tableNames[t]
}

// newRow returns a zero row of the table's row type, or nil if the table is unknown.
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
	case TableInherited:
		return new(inheritedBatch)
	case TableEncryptions:
		return new(EncryptionCount)
	case TableCAs:
		return new(CA)
	case TableIssued:
		return new(IssuedCertificate)
	case TableRevocations:
		return new(Revocation)
	case TableCRLs:
		return new(LastCRL)
	}
	return nil
}

// A row is a pointer to the row type of a table. Views share their rows, so a row must not be
// modified once it has been written. To change it, a command writes a modified copy.
type row interface {
	// table returns the table that holds rows of this type.
	table() Table
	// primaryKey returns the bytes that identify the row within its table, and by which the table
	// is sorted. They need not be text.
	primaryKey() string
}

// A secondaryKeyRow is a row that can also be found and sorted by a second key.
type secondaryKeyRow interface {
	row
	// secondaryKey returns that key. Like the primary key, it must be unique within the table.
	secondaryKey() string
}

// stateMeta is the part of the replicated state that is not stored in a table.
type stateMeta struct {
	Index  uint64                  // the log index of the last applied entry
	Time   int64                   // the log time, in Unix milliseconds
	Counts [lastTable + 1]uint64   // the number of rows in each table
	Sums   [lastTable + 1]tableSum // the sum of the row hashes of each table, for [View.Digest]
	// AuditSeq and AuditHead are the sequence number and hash of the latest audit record. The next
	// record is chained to them, whether or not the latest record is still in its table.
	AuditSeq  uint64
	AuditHead dkek.Hash
}

// numEncodedTables returns the number of tables, counted from table 1, that snapshots and digests
// include.
//
// The tables up to TableAudit are always included. The others were added by later command versions,
// so older releases do not know them. As long as the new tables are unused, old and new releases must
// produce the same snapshot and digest. The count therefore ends at the last new table that has rows.
func (m *stateMeta) numEncodedTables() int {
	last := lastTable
	for last > TableAudit && m.Counts[last] == 0 {
		last--
	}
	return int(last)
}

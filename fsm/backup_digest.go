package fsm

import (
	"bytes"
	"crypto/sha256"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
)

// BackupDigest returns a hash of everything in the state that a backup should preserve. To find out
// whether a backup is out of date, compare the digest of its state with that of the current state.
// Elections and routine checks do not change the digest. Nor do key operations, except each time that an
// AES version has encrypted another 2^30 messages.
//
// The state maintains a checksum of each table, the sum of the hashes of its rows ([tableSum]). The
// digest is a hash of those checksums, so its cost does not depend on the number of keys. A table is
// included unless the code below excludes it, so that new tables are covered by default.
//
// The digest is computed on demand and is not replicated. It is therefore available at every command
// version, and also from the state of a [BackupSummary].
func (v *View) BackupDigest() dkek.Hash {
	digest := sha256.New()
	var scratch bytes.Buffer
	for table := TableCluster; table <= lastTable; table++ {
		sum := v.meta.Sums[table]
		switch table {
		case TableRequests, TableAudit:
			continue // only history: the results of recent requests, and the audit log
		case TableCoverage, TableAborts:
			continue // which keys and leftover objects the devices hold; a restore provisions devices anew
		case TableMembers:
			// Recompute the checksum without Member.Share. That field is a report on the health of the
			// member's share, which routine checks update.
			sum = tableSum{}
			for m := range v.Members() {
				member := *m
				member.Share = nil
				sum.add(hashRow(&member, &scratch))
			}
		case TableCeremonies:
			sum = v.approvedCeremoniesSum(&scratch)
		case TableEncryptions:
			sum = tableSum{}
			for c := range v.HighEncryptionCounts() {
				sum.add(hashRow(&EncryptionCount{Key: c.Key, N: c.N, Count: c.Count / WarnAtEncryptions}, &scratch))
			}
		}
		// Omit empty tables. A later release that adds a table then computes the same digest as this
		// release, as long as the new table is empty.
		if sum != (tableSum{}) {
			fmt.Fprintf(digest, "%d %x\n", table, sum)
		}
	}
	return dkek.Hash(digest.Sum(nil))
}

// approvedCeremoniesSum returns a checksum that changes with each step of an approved ceremony. Such
// ceremonies record, for example, who received a share of the DKEK. Ceremonies that only permit a key
// operation are ignored.
//
// The rows of closed ceremonies are not hashed. The state retains a limited number of ceremonies, so a
// request for a key operation can evict a closed one, which would change the checksum. Instead, the
// checksum includes the log index at which an approved ceremony was last closed.
func (v *View) approvedCeremoniesSum(scratch *bytes.Buffer) tableSum {
	var sum tableSum
	var lastClosedIndex uint64
	for c := range v.CeremoniesExceptKeyUses() {
		// c.Approved and c.Closed are log indexes, which are 0 until the event has happened.
		if c.Approved == 0 {
			continue
		}
		lastClosedIndex = max(lastClosedIndex, c.Closed)
		if c.Closed == 0 {
			sum.add(hashRow(c, scratch))
		}
	}
	sum[0] += lastClosedIndex // sum is a 256-bit number, and sum[0] its least significant word
	return sum
}

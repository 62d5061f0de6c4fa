package fsm

import (
	"bytes"
	"crypto/sha256"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
)

// BackupDigest returns a hash of everything in the state that a backup should preserve. A backup is
// behind the state exactly if their digests differ. Key operations, elections and routine checks do
// not change the digest. Every table counts unless it is excepted here, so new tables and new kinds
// of commands are covered by default.
//
// The cost does not depend on the number of keys. The digest is not part of the replicated state, so
// it is available at every command version, and also from the state of a [BackupSummary].
func (v *View) BackupDigest() dkek.Hash {
	digest := sha256.New()
	var scratch bytes.Buffer
	for table := TableCluster; table <= lastTable; table++ {
		sum := v.meta.Sums[table]
		switch table {
		case TableRequests, TableAudit, TableCoverage, TableAborts:
			continue // history, and the contents of the devices, which a rebuild fills again
		case TableMembers:
			sum = tableSum{}
			for m := range v.Members() {
				member := *m
				member.Share = nil // reported again after routine checks
				sum.add(hashRow(&member, &scratch))
			}
		case TableCeremonies:
			sum = v.approvedCeremoniesSum(&scratch)
		}
		// Omit empty tables, so that a release that adds a table agrees with this one until it is used.
		if sum != (tableSum{}) {
			fmt.Fprintf(digest, "%d %x\n", table, sum)
		}
	}
	return dkek.Hash(digest.Sum(nil))
}

// approvedCeremoniesSum returns a value that changes with each step of an approved ceremony other than
// a key operation. Such ceremonies record, for example, who received a share of the DKEK. Closed ones
// are represented by the last closing index, because key operations can cause their eviction.
func (v *View) approvedCeremoniesSum(scratch *bytes.Buffer) tableSum {
	var sum tableSum
	var lastClosed uint64
	for c := range v.CeremoniesExceptKeyUses() {
		if c.Approved == 0 {
			continue
		}
		lastClosed = max(lastClosed, c.Closed)
		if c.Closed == 0 {
			sum.add(hashRow(c, scratch))
		}
	}
	sum[0] += lastClosed
	return sum
}

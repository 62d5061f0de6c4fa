package fsm

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
)

// A clusterProof shows which [Cluster] row is in the state that has a given digest. A [RecoverStatement] names its
// state only by that digest, so the proof reveals the operators with whom the cluster continues.
//
// The digest includes the sum of the row hashes of each table. [TableCluster] has a single row, so its sum is that
// row's SHA-256 hash, and no other row can be made to match it.
type clusterProof struct {
	DigestInput []byte   `cbor:"1,keyasint"` // the bytes whose SHA-256 is the state's digest
	Cluster     *Cluster `cbor:"2,keyasint"`
}

// clusterTableOffset is the position in a digest's input of the row count and sum of [TableCluster], the first table.
// The log time and the sequence number and hash of the latest audit record precede it.
const clusterTableOffset = len(stateHashDomain) + 8 + 8 + sha256.Size

// ProveCluster returns a proof that the row which [View.Cluster] returns is part of the state with v's digest. The
// proof contains no secret. See [RecoverStatement.VerifyCluster].
func (v *View) ProveCluster() []byte {
	encoded, _ := marshalCanonical(&clusterProof{v.meta.digestInput(), v.clusterRow}) // encoding this type cannot fail
	return encoded
}

// VerifyCluster verifies that proof, a result of [View.ProveCluster], belongs to the state to which s applies. It
// returns a view that has only that state's [Cluster] row and log time. It does not verify the signatures of s.
func (s *RecoverStatement) VerifyCluster(proof []byte) (*View, error) {
	var p clusterProof
	if err := unmarshalCanonical(proof, &p); err != nil || p.Cluster == nil || len(p.DigestInput) < clusterTableOffset {
		return nil, refuse(BadRequest, "the proof of the recovery plan's operators is malformed")
	}
	rowHash := hashRow(p.Cluster, new(bytes.Buffer))
	countAndSum := append(binary.BigEndian.AppendUint64(nil, 1), rowHash[:]...)
	if sha256.Sum256(p.DigestInput) != s.State || !bytes.HasPrefix(p.DigestInput[clusterTableOffset:], countAndSum) {
		return nil, refuse(Conflict, "the proof of the recovery plan's operators does not match the plan's state")
	}
	view := emptyView()
	view.clusterRow = p.Cluster
	view.meta.Time = int64(binary.BigEndian.Uint64(p.DigestInput[len(stateHashDomain):]))
	return view, nil
}

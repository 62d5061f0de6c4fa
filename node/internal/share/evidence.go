package share

import (
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Evidence checks the node's shares and proofs, and describes each sharing of which it has a share, a proof or a
// report. A restore must continue with the newest proven one, because the holders may have erased their older shares.
func (s *Store) Evidence() (sharings []api.EvidenceSharing, _ error) {
	if err := s.Check(); err != nil {
		return nil, err
	}
	names, err := s.ListNames(ProofDir)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	held, reported := maps.Clone(s.held), maps.Clone(s.Reported)
	s.mu.Unlock()
	names = slices.AppendSeq(names, maps.Keys(held))
	names = slices.AppendSeq(names, maps.Keys(reported))
	slices.SortFunc(names, Name.Compare)

	for _, name := range slices.Compact(names) {
		described, err := s.describeSharing(name, held[name])
		if err != nil {
			return nil, err
		}
		described.Reported = reported[name]
		sharings = append(sharings, described)
	}
	return sharings, nil
}

// describeSharing describes the proof of the named sharing, and own, which is zero if the node has no such share.
// If the two belong to different sharings with the same name, the proof takes precedence.
func (s *Store) describeSharing(name Name, own HeldShare) (described api.EvidenceSharing, err error) {
	described.Epoch, described.Attempt = name.Epoch, name.Attempt
	sharing := own.Sharing
	if proven, err := s.loadProvenSharing(name); err == nil {
		proof, err := s.readProofFile(name)
		if err != nil {
			return described, err
		}
		if described.Proof, err = local.WireEncoder.Marshal(proof); err != nil {
			return described, err
		}
		sharing, described.KCV = proven, proof.KCV.String()
	}
	if sharing == nil {
		return described, nil
	}
	described.Readable = own.Sharing != nil && own.Sharing.Hash() == sharing.Hash()
	described.Withheld = described.Readable && own.Withheld
	described.Sharing, err = sharing.Encode()
	return described, err
}

package main

import "github.com/hashicorp/raft"

// voteStore makes Raft's vote safe against a crash.
//
// Raft writes the term of a vote first and the candidate second. A crash in between would leave the
// new term with the previous candidate, who would then get this term's vote without a check of its
// log. voteStore reverses the order. The new candidate with the previous term is harmless, because
// Raft has already stored a later current term, and refuses requests of earlier terms.
type voteStore struct {
	raft.StableStore
	pendingTerm uint64 // the term of the vote being written; needs no lock, because only Raft's main loop votes
}

// Raft stores its vote under these keys.
const voteTermKey, voteCandidateKey = "LastVoteTerm", "LastVoteCand"

// SetUint64 implements raft.StableStore. It defers writing the term of a vote until Set has written the candidate.
func (s *voteStore) SetUint64(key []byte, value uint64) error {
	if string(key) == voteTermKey {
		s.pendingTerm = value
		return nil
	}
	return s.StableStore.SetUint64(key, value)
}

// Set implements raft.StableStore. After the candidate of a vote, it also writes the deferred term.
func (s *voteStore) Set(key, value []byte) error {
	if err := s.StableStore.Set(key, value); err != nil || string(key) != voteCandidateKey {
		return err
	}
	return s.StableStore.SetUint64([]byte(voteTermKey), s.pendingTerm)
}

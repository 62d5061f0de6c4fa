package replog

import (
	"encoding/binary"
	"errors"
	"fmt"
	"runtime"
	"sync"

	"github.com/hashicorp/raft"
)

// Raft's own keys in the stable store.
const (
	keyVoteTerm      = "LastVoteTerm"
	keyVoteCandidate = "LastVoteCand"
	// keyVote holds term (8 bytes, big endian) and candidate as one record.
	keyVote = "Vote"
)

// voteStore writes Raft's vote as one record. Raft stores the term first and then the candidate. A
// crash in between would leave the new term with the old candidate, who would then get this term's
// vote without a check of its log.
type voteStore struct {
	raft.StableStore
	fail func(error) // stops the log permanently

	mu          sync.Mutex
	pendingTerm uint64 // a vote's term, waiting for its candidate
}

func (v *voteStore) SetUint64(key []byte, value uint64) error {
	if string(key) != keyVoteTerm {
		return v.failAndExitOnError(v.StableStore.SetUint64(key, value))
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	v.pendingTerm = value
	return nil
}

// failAndExitOnError stops the log if Raft's term cannot be written. Raft would panic and end the whole
// process, which may have other work to do.
func (v *voteStore) failAndExitOnError(err error) error {
	if err == nil || v.fail == nil {
		return err
	}
	v.fail(fmt.Errorf("%w: the term: %w", ErrDisk, err))
	runtime.Goexit() // ends Raft's loop
	return err
}

func (v *voteStore) Set(key, value []byte) error {
	if string(key) != keyVoteCandidate {
		return v.StableStore.Set(key, value)
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	term := v.pendingTerm
	v.pendingTerm = 0
	if term == 0 {
		return errors.New("node: vote without a term")
	}
	return v.StableStore.Set([]byte(keyVote), append(binary.BigEndian.AppendUint64(nil, term), value...))
}

func (v *voteStore) GetUint64(key []byte) (uint64, error) {
	if string(key) != keyVoteTerm {
		return v.StableStore.GetUint64(key)
	}
	term, _, err := v.loadVote()
	return term, err
}

func (v *voteStore) Get(key []byte) ([]byte, error) {
	if string(key) != keyVoteCandidate {
		return v.StableStore.Get(key)
	}
	_, candidate, err := v.loadVote()
	return candidate, err
}

// hasVotedAfter reports whether this node has voted in a later term.
func (v *voteStore) hasVotedAfter(term uint64) bool {
	last, _, err := v.loadVote()
	return err == nil && last > term
}

// loadVote reads the last vote that is on disk: a term alone is not a vote yet.
func (v *voteStore) loadVote() (term uint64, candidate []byte, err error) {
	record, err := v.StableStore.Get([]byte(keyVote))
	if err != nil {
		return 0, nil, err // "not found" as the store says it
	}
	if len(record) < 8 {
		return 0, nil, fmt.Errorf("node: damaged vote record of %d bytes", len(record))
	}
	return binary.BigEndian.Uint64(record), record[8:], nil
}

package replog

import (
	"encoding/binary"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// Keys in Raft's stable store.
const (
	// hashicorp/raft reads and writes a vote under these two keys. A voteStore maps both to keyVote.
	keyVoteTerm      = "LastVoteTerm"
	keyVoteCandidate = "LastVoteCand"

	// keyVote is the key under which a vote is actually stored. The value is the term (8 bytes,
	// big-endian), followed by the candidate.
	keyVote = "Vote"
)

// voteTermSize is the size in bytes of the term at the start of a stored vote.
const voteTermSize = 8

// A voteStore wraps Raft's stable store so that a vote is persisted atomically.
//
// Raft stores a vote in two writes: first the term, and then the candidate. A crash between them
// would pair the new term with the candidate of an earlier election. That candidate could then obtain
// this node's vote in the new term without any check of its log. A voteStore therefore holds the term
// in memory until the candidate arrives, and writes both as one record.
type voteStore struct {
	raft.StableStore
	writes *writeTimer

	// fail stops the replicated log permanently. It is nil at first. [Raft] sets it just before it starts
	// the library with this store.
	fail func(error)

	// awaitRetry, if not nil, is called after a failed write. It waits, and reports whether to try again.
	awaitRetry func(error) bool

	mu          sync.Mutex // guards the following fields
	savedTerm   uint64     // the current term, if this process has written it, or 0
	pendingTerm uint64     // the term of a vote whose candidate has not been set yet, or 0
}

// SetUint64 implements [raft.StableStore]. It holds back the term of a vote until Set is called with
// the candidate. The only other number that Raft stores is its current term, which is written
// immediately. If that write fails, SetUint64 may not return: see failAndExitOnError.
func (v *voteStore) SetUint64(key []byte, value uint64) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if string(key) == keyVoteTerm {
		v.pendingTerm = value
		return nil
	}
	// A candidate that has lost writes its term again. On a slow disk, the winner's lease would expire meanwhile.
	if value != 0 && value == v.savedTerm {
		return nil
	}
	stored, readErr := v.StableStore.GetUint64(key)
	isStored := readErr == nil && stored == value // Raft starts by writing back the term that it has read
	err := v.write(func() error { return v.StableStore.SetUint64(key, value) })
	if err != nil && !(isStored && datadir.IsDiskFull(err)) {
		return v.failAndExitOnError(err)
	}
	v.savedTerm = value
	return nil
}

// write calls attempt until it succeeds or v.awaitRetry gives up, and measures each call.
func (v *voteStore) write(attempt func() error) error {
	for {
		start := time.Now()
		err := attempt()
		v.writes.recordSince(start)
		if err == nil || v.awaitRetry == nil || !v.awaitRetry(err) {
			return err
		}
	}
}

// failAndExitOnError handles the result of writing the current term. After a failure, it calls v.fail
// and exits the calling goroutine, which is normally Raft's main loop. If Raft received the error, it
// would panic and crash the whole process, which may be a host program with other work.
//
// If v.fail is nil, it just returns err.
func (v *voteStore) failAndExitOnError(err error) error {
	if err == nil || v.fail == nil {
		return err
	}
	v.fail(fmt.Errorf("%w: save the current Raft term: %w", ErrDisk, err))
	runtime.Goexit()
	return err // not reached
}

// Set implements [raft.StableStore]. It writes the candidate of a vote together with the pending term.
func (v *voteStore) Set(key, value []byte) error {
	if string(key) != keyVoteCandidate {
		return v.StableStore.Set(key, value)
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	term := v.pendingTerm
	v.pendingTerm = 0
	if term == 0 {
		return errors.New("node: internal error: cannot save a Raft vote without a term")
	}
	record := binary.BigEndian.AppendUint64(nil, term)
	record = append(record, value...)
	return v.write(func() error { return v.StableStore.Set([]byte(keyVote), record) })
}

// GetUint64 implements [raft.StableStore]. It reads the term of a vote from the combined record.
func (v *voteStore) GetUint64(key []byte) (uint64, error) {
	if string(key) != keyVoteTerm {
		return v.StableStore.GetUint64(key)
	}
	term, _, err := v.loadVote()
	return term, err
}

// Get implements [raft.StableStore]. It reads the candidate of a vote from the combined record.
func (v *voteStore) Get(key []byte) ([]byte, error) {
	if string(key) != keyVoteCandidate {
		return v.StableStore.Get(key)
	}
	_, candidate, err := v.loadVote()
	return candidate, err
}

// hasVotedAfter reports whether this node has voted in a term later than the given one. It returns
// false if the vote cannot be read.
func (v *voteStore) hasVotedAfter(term uint64) bool {
	voteTerm, _, err := v.loadVote()
	return err == nil && voteTerm > term
}

// loadVote returns the most recent vote that was persisted. It ignores a pending term, which is not
// a vote yet.
func (v *voteStore) loadVote() (term uint64, candidate []byte, err error) {
	record, err := v.StableStore.Get([]byte(keyVote))
	if err != nil {
		return 0, nil, err // not wrapped, because Raft recognises a missing key by the text "not found"
	}
	if len(record) < voteTermSize {
		return 0, nil, fmt.Errorf("node: corrupt Raft vote record: only %d bytes long", len(record))
	}
	return binary.BigEndian.Uint64(record), record[voteTermSize:], nil
}

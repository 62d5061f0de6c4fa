package hostlog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// A restore replaces the custodians' state through the host's log. Its payload is the CBOR encoding of a
// [SignedRestore], followed by the snapshot of the new state. The payload is divided among restore entries, each of
// which consists of restoreMagic, a [restoreHeader] and a piece. They are not commands, so they are valid at every
// command version, and in a log without a cluster.
//
// A replica only stages these entries until the last one arrives. Staged entries change neither the state nor its
// index, so they cannot hide a rollback. A section includes them in the form of missed entries. Any other entry
// discards them, and so does the first entry of another attempt.

// restoreMagic marks a restore entry. Its last byte is the format version.
const restoreMagic = "KCRESTO\x01"

// A restoreHeader describes a restore entry. Its integers are big-endian.
type restoreHeader struct {
	Replaces      dkek.Hash // the digest of the state that the leader has checked, and that is to be replaced
	Number, Count uint32    // the number of this entry, from 0, and the total number of entries
}

// A SignedRestore is the statement of a restore, with everything that is needed to verify it.
type SignedRestore struct {
	Statement []byte                  `cbor:"1,keyasint"`           // the encoded [fsm.RestoreStatement]
	Approvals []fsm.Approval          `cbor:"2,keyasint"`           // by the operators of the restored state
	Chain     []fsm.OperatorSetRecord `cbor:"3,keyasint,omitempty"` // the signed changes that lead to those operators
}

// parseRestoreEntry returns the header and the piece in entry. ok is false if it is not a restore entry.
func parseRestoreEntry(entry []byte) (header restoreHeader, piece []byte, ok bool) {
	rest, ok := bytes.CutPrefix(entry, []byte(restoreMagic))
	if !ok {
		return header, nil, false
	}
	size, err := binary.Decode(rest, binary.BigEndian, &header)
	return header, rest[size:], err == nil
}

// indexOffset returns [fsm.Cluster.IndexOffset], or 0 if view has no cluster.
func indexOffset(view *fsm.View) uint64 {
	if cluster, ok := view.Cluster(); ok {
		return cluster.IndexOffset
	}
	return 0
}

// applyEntryLocked applies a command or a restore entry. A non-nil error is fatal. The caller must hold r.mu.
func (r *Replica) applyEntryLocked(index uint64, entry []byte) (any, error) {
	header, _, isRestore := parseRestoreEntry(entry)
	if !isRestore {
		r.staged = nil
		result, fatal := r.state.Apply(index+indexOffset(r.state.Machine.State()), entry)
		return explainNonCommand(result, entry), fatal
	}
	refusal, fatal := r.applyRestoreEntryLocked(header, missedEntry{index, bytes.Clone(entry)})
	result := fsm.Result{Index: r.state.Machine.AppliedIndex()}
	if refusal != nil {
		r.staged = nil
		result.Err = &fsm.Error{Code: fsm.Conflict, Message: "the restore has changed nothing: " + refusal.Error()}
	}
	return result, fatal
}

// applyRestoreEntryLocked stages an entry or, if it is the last, installs the restored state. A refusal is the same on
// every server. A fatal error means that this build or this node cannot use the state. The caller must hold r.mu.
func (r *Replica) applyRestoreEntryLocked(header restoreHeader, entry missedEntry) (refusal, fatal error) {
	if header.Number == 0 {
		r.staged = nil
	}
	current := r.state.Machine.State()
	if uint64(header.Number) != uint64(len(r.staged)) || header.Replaces != current.Digest() {
		return errors.New("another entry has been appended in the meantime"), nil
	}
	if header.Number+1 < header.Count {
		r.staged = append(r.staged, entry)
		return nil, nil
	}

	var payload []byte
	for _, e := range append(r.staged[:len(r.staged):len(r.staged)], entry) {
		_, piece, _ := parseRestoreEntry(e.entry)
		payload = append(payload, piece...)
	}
	snapshot, err := verifyRestore(current, payload)
	if errors.Is(err, fsm.ErrUnknownKind) {
		return nil, err
	} else if err != nil {
		return err, nil
	}
	if err := r.restoreStateLocked(snapshot); err != nil {
		return nil, err
	}
	r.staged = nil
	return nil, nil
}

// verifyRestore returns the snapshot in payload if it may replace current. The operators of the new state must have
// signed it, and they must be the operators of current or their signed successors. Like [fsm.Init], a restore into a
// log without a cluster is verified only against the operators that it names.
//
// Every release must reach the same result, so verifyRestore must not call [fsm.View.Validate]. The leader does that.
func verifyRestore(current *fsm.View, payload []byte) (snapshot []byte, _ error) {
	var signed SignedRestore
	snapshot, err := cbor.UnmarshalFirst(payload, &signed)
	if err != nil {
		return nil, err
	}
	// The signatures come first, because a snapshot of a later release stops the node.
	old, hasCluster := current.Cluster()
	var successors fsm.OperatorSet
	if hasCluster {
		if successors, err = followOperatorChanges(old.Operators, signed.Chain); err != nil {
			return nil, err
		}
		if _, err := fsm.VerifyRestoreStatement(successors, signed.Statement, signed.Approvals); err != nil {
			return nil, err
		}
	}

	machine := fsm.New()
	if err := machine.Restore(bytes.NewReader(snapshot)); err != nil {
		return nil, err
	}
	next := machine.State()
	cluster, ok := next.Cluster()
	if !ok || !cluster.Hosted || cluster.IndexOffset != next.Index() {
		return nil, errors.New("its state is not for a host program's log")
	}
	statement, err := fsm.VerifyRestoreStatement(cluster.Operators, signed.Statement, signed.Approvals)
	switch {
	case err != nil:
		return nil, err
	case next.ContentHash() != statement.State:
		return nil, errors.New("its state is not the one that the operators have signed")
	case hasCluster && (cluster.ID != old.ID || cluster.Operators.Digest() != successors.Digest()):
		return nil, errors.New("its state has another cluster or other operators than the log")
	case next.Incarnation() <= current.Incarnation() || next.Index() <= current.Index():
		return nil, errors.New("its state does not follow the one in the log")
	}
	return snapshot, nil
}

// followOperatorChanges returns the newest operator set to which chain leads from set.
func followOperatorChanges(set fsm.OperatorSet, chain []fsm.OperatorSetRecord) (_ fsm.OperatorSet, err error) {
	for _, record := range chain {
		if record.Number != set.Number+1 {
			continue
		}
		if set, err = fsm.VerifyOperatorChange(set, &record); err != nil {
			return set, fmt.Errorf("the operators in the log have not approved operator set %d: %w", record.Number, err)
		}
	}
	return set, nil
}

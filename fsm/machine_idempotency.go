package fsm

import (
	"crypto/sha256"
	"encoding/binary"
)

// A requestRow records the result of a request, which makes commands idempotent.
//
// A node that does not learn whether its proposal was committed proposes the command again under
// the same [RequestID], so the log can contain a command twice. The second entry finds this row,
// and returns the recorded result instead of being applied. The table retains the latest
// [MaxRetainedRequests] rows in log order, regardless of their age.
type requestRow struct {
	ID RequestID `cbor:"1,keyasint"`
	// Index is the log index at which the result was recorded.
	Index uint64 `cbor:"2,keyasint"`
	// Content is the [commandContentHash] of the command. It distinguishes a retry from a different
	// command under the same ID. It is zero if the request was cancelled with an [Abort], which
	// stores a refusal under the ID so that the request can no longer succeed.
	Content [8]byte `cbor:"3,keyasint"`
	// Code and Message are those of the refusal. Both are empty if the command was accepted.
	Code    Code   `cbor:"4,keyasint,omitempty"`
	Message string `cbor:"5,keyasint,omitempty"`
	// Value is the return value of an accepted command.
	Value Value `cbor:"6,keyasint"`
}

func (*requestRow) table() Table         { return TableRequests }
func (r *requestRow) primaryKey() string { return string(r.ID[:]) }

// secondaryKey sorts the rows in log order, so that the oldest can be evicted first.
func (r *requestRow) secondaryKey() string { return uint64Key(r.Index) + string(r.ID[:]) }

// refusal returns the recorded refusal, or nil if the command was accepted.
func (r *requestRow) refusal() *Error {
	if r.Code == "" {
		return nil
	}
	return &Error{Code: r.Code, Message: r.Message}
}

// uint64Key encodes n for use in a row's key. The encoding is big-endian, so that keys sort in
// numerical order.
func uint64Key(n uint64) string { return string(binary.BigEndian.AppendUint64(nil, n)) }

// previousResult returns the result that is recorded for the command's request ID, and reports
// whether there is one. If there is, the command must not be applied.
//
// If the ID was used for a different command, previousResult returns a row with a [Conflict]
// instead. That row is not stored, so a retry of the original command still receives its result.
func (t *txn) previousResult() (*requestRow, bool) {
	recorded, ok := getRow[*requestRow](&t.View, TableRequests, string(t.command.Request[:]))
	if !ok {
		return nil, false
	}
	if recorded.Content == ([8]byte{}) {
		// The request was aborted. The recorded refusal applies to every command under this ID.
		return recorded, true
	}
	encodedBody, err := marshalCanonical(t.command.Body)
	if err != nil || recorded.Content != commandContentHash(t.command, encodedBody) {
		return &requestRow{Code: Conflict, Message: "the request ID was already used for a different request"}, true
	}
	return recorded, true
}

// recordResult stores the result of the command under its request ID, and evicts the oldest results
// beyond [MaxRetainedRequests]. refusal is nil if the command was accepted.
func (t *txn) recordResult(contentHash [8]byte, value Value, refusal *Error) {
	r := &requestRow{ID: t.command.Request, Index: t.logIndex, Content: contentHash, Value: value}
	if refusal != nil {
		r.Code, r.Message = refusal.Code, refusal.Message
	}
	t.putRow(r)
	t.trimTable(TableRequests, bySecondaryKey, MaxRetainedRequests, nil /* canRemove */)
}

// commandContentHash returns the first 8 bytes of a SHA-256 hash of the command's kind, requester
// (Actor.Who), body and, if it has one, [Workload] ID. The time and the proposing node are omitted,
// because they can differ in a retry.
func commandContentHash(c Command, encodedBody []byte) [8]byte {
	hash := sha256.New()
	hash.Write([]byte{byte(c.Body.Kind())})
	hash.Write(c.Actor.Who[:])
	hash.Write(encodedBody)
	if !c.Workload.IsZero() {
		hash.Write(c.Workload.ID[:])
	}
	return [8]byte(hash.Sum(nil)[:8])
}

// hasResult reports whether the state retains the result of a request, which a retry would receive.
func (v *View) hasResult(id RequestID) bool {
	_, ok := getRow[*requestRow](v, TableRequests, string(id[:]))
	return ok
}

package fsm

import (
	"crypto/sha256"
	"encoding/binary"
)

// requestRow remembers how a request was answered. The newest [MaxRetainedRequests] are kept, by
// their place in the log and not by time.
type requestRow struct {
	ID    RequestID `cbor:"1,keyasint"`
	Index uint64    `cbor:"2,keyasint"`
	// Content is the start of a hash over the kind, the body and who asked: another
	// command under the same ID is not a repetition.
	Content [8]byte `cbor:"3,keyasint"`
	Code    Code    `cbor:"4,keyasint,omitempty"`
	Message string  `cbor:"5,keyasint,omitempty"`
	Value   Value   `cbor:"6,keyasint"`
}

func (*requestRow) table() Table           { return TableRequests }
func (r *requestRow) primaryKey() string   { return string(r.ID[:]) }
func (r *requestRow) secondaryKey() string { return uint64Key(r.Index) + string(r.ID[:]) }

func (r *requestRow) refusal() *Error {
	if r.Code == "" {
		return nil
	}
	return &Error{Code: r.Code, Message: r.Message}
}

// uint64Key encodes an integer as part of a key: big endian, so that keys sort by the number.
func uint64Key(n uint64) string { return string(binary.BigEndian.AppendUint64(nil, n)) }

// previousResult returns the first answer to this request. Another command under the same
// ID gets a conflict, which is not remembered.
func (t *txn) previousResult() (*requestRow, bool) {
	first, ok := getRow[*requestRow](&t.View, TableRequests, string(t.command.Request[:]))
	if !ok {
		return nil, false
	}
	if first.Content == ([8]byte{}) { // left by an abort: every command under this ID is refused
		return first, true
	}
	body, err := marshalCanonical(t.command.Body)
	if err != nil || first.Content != commandContentHash(t.command, body) {
		return &requestRow{Code: Conflict, Message: "request ID was used for another command"}, true
	}
	return first, true
}

// recordResult keeps the answer, and removes the oldest ones above the limit.
func (t *txn) recordResult(content [8]byte, value Value, refusal *Error) {
	r := &requestRow{ID: t.command.Request, Index: t.logIndex, Content: content, Value: value}
	if refusal != nil {
		r.Code, r.Message = refusal.Code, refusal.Message
	}
	t.putRow(r)
	t.trimTable(TableRequests, bySecondaryKey, MaxRetainedRequests, nil)
}

// commandContentHash is the start of SHA-256(kind, who asked, CBOR of the body, ID of the workload if there is one).
func commandContentHash(c Command, body []byte) [8]byte {
	hash := sha256.New()
	hash.Write([]byte{byte(c.Body.Kind())})
	hash.Write(c.Actor.Who[:])
	hash.Write(body)
	if !c.Workload.IsZero() {
		hash.Write(c.Workload.ID[:])
	}
	return [8]byte(hash.Sum(nil)[:8])
}

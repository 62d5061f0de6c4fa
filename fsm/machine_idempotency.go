package fsm

import (
	"crypto/sha256"
	"encoding/binary"
)

// request remembers how a request was answered. The newest [MaxRequests] are kept, by
// their place in the log and not by time.
type request struct {
	ID    RequestID `cbor:"1,keyasint"`
	Index uint64    `cbor:"2,keyasint"`
	// Content is the start of a hash over the kind, the body and who asked: another
	// command under the same ID is not a repetition.
	Content [8]byte `cbor:"3,keyasint"`
	Code    Code    `cbor:"4,keyasint,omitempty"`
	Message string  `cbor:"5,keyasint,omitempty"`
	Value   Value   `cbor:"6,keyasint"`
}

func (*request) table() Table     { return TableRequests }
func (r *request) key() string    { return string(r.ID[:]) }
func (r *request) second() string { return number(r.Index) + string(r.ID[:]) }

func (r *request) refusal() *Error {
	if r.Code == "" {
		return nil
	}
	return &Error{Code: r.Code, Message: r.Message}
}

// number encodes an integer as part of a key: big endian, so that keys sort by the number.
func number(n uint64) string { return string(binary.BigEndian.AppendUint64(nil, n)) }

// repeated returns the first answer to this request. Another command under the same
// ID gets a conflict, which is not remembered.
func (t *txn) repeated() (*request, bool) {
	first, ok := get[*request](&t.View, TableRequests, string(t.command.Request[:]))
	if !ok {
		return nil, false
	}
	if first.Content == ([8]byte{}) { // left by an abort: every command under this ID is refused
		return first, true
	}
	body, err := marshal(t.command.Body)
	if err != nil || first.Content != content(t.command, body) {
		return &request{Code: Conflict, Message: "request ID was used for another command"}, true
	}
	return first, true
}

// remember keeps the answer, and removes the oldest ones above the limit.
func (t *txn) remember(content [8]byte, value Value, refusal *Error) {
	r := &request{ID: t.command.Request, Index: t.index, Content: content, Value: value}
	if refusal != nil {
		r.Code, r.Message = refusal.Code, refusal.Message
	}
	t.put(r)
	t.trim(TableRequests, bySecond, MaxRequests, nil)
}

// content is the start of SHA-256(kind, who asked, CBOR of the body, ID of the workload if there is one).
func content(c Command, body []byte) [8]byte {
	hash := sha256.New()
	hash.Write([]byte{byte(c.Body.Kind())})
	hash.Write(c.Actor.Who[:])
	hash.Write(body)
	if !c.Workload.IsZero() {
		hash.Write(c.Workload.ID[:])
	}
	return [8]byte(hash.Sum(nil)[:8])
}

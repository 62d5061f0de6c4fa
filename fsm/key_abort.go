package fsm

import "github.com/keycustodian/keycustodian/dkek"

// Aborted records that a request will never make a key, so that the object which a
// device made for it can be deleted. Its change key is the request, 16 bytes.
type Aborted struct {
	Request RequestID   `cbor:"1,keyasint"`
	Node    dkek.NodeID `cbor:"2,keyasint"` // whose device has the object
	Index   uint64      `cbor:"3,keyasint"` // of the Abort, in the log
}

func (*Aborted) table() Table         { return TableAborts }
func (a *Aborted) primaryKey() string { return string(a.Request[:]) }

// Abort gives up a request. The key or its abort wins, whichever is committed first.
// An abort is legal only in the incarnation in which the object was made, and only
// once the state has reached the index that was applied then: an older state may lack
// the key only because it is old.
type Abort struct {
	Request     RequestID   `cbor:"1,keyasint"`
	Incarnation uint64      `cbor:"2,keyasint"`
	Index       uint64      `cbor:"3,keyasint"`
	Node        dkek.NodeID `cbor:"4,keyasint"`
}

func (*Abort) Kind() Kind { return KindAbort }

func (b *Abort) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if b.Request == (RequestID{}) || b.Request == t.command.Request {
		return Value{}, refuse(BadRequest, "an abort names the request of another command")
	}
	if b.Incarnation != t.cluster().Incarnation {
		return Value{}, refuse(Conflict, "the object was made in incarnation %d, this is %d: keep it aside", b.Incarnation, t.cluster().Incarnation)
	}
	if b.Index > t.nextMeta.Index {
		return Value{}, refuse(Conflict, "the object was made at index %d, this state is at %d: keep it aside", b.Index, t.nextMeta.Index)
	}
	if _, ok := t.VersionByRequest(b.Request); ok {
		return Value{}, refuse(Exists, "request %v made a key", b.Request)
	}
	if old, ok := t.Aborted(b.Request); ok {
		if old.Node != b.Node {
			return Value{}, refuse(WrongState, "request %v was aborted by node %v", b.Request, old.Node)
		}
		return Value{}, nil
	}
	if t.rowCount(TableAborts) >= MaxAborts {
		return Value{}, refuse(TooMany, "%d aborts at most", MaxAborts)
	}
	t.putRow(&Aborted{Request: b.Request, Node: b.Node, Index: t.logIndex})
	// AbortConfirm removes the row. A proposal of the request that is still under way
	// then must not make a key, since its object is deleted.
	if _, answered := getRow[*requestRow](&t.View, TableRequests, string(b.Request[:])); !answered {
		t.putRow(&requestRow{ID: b.Request, Index: t.logIndex, Code: Conflict, Message: "the request was aborted and made no key: ask again under a new ID"})
	}
	t.audit("key abort", b.Request.String(), "", newAttrs("member", t.formatNode(b.Node)))
	return Value{}, nil
}

// AbortConfirm says that the object of an aborted request is deleted, and removes the
// row. The refusal of the request is remembered as long as any answer.
type AbortConfirm struct {
	Request RequestID   `cbor:"1,keyasint"`
	Node    dkek.NodeID `cbor:"2,keyasint"`
}

func (*AbortConfirm) Kind() Kind { return KindAbortConfirm }

func (b *AbortConfirm) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	a, ok := t.Aborted(b.Request)
	if !ok {
		return Value{}, nil
	}
	if a.Node != b.Node {
		return Value{}, refuse(NotAllowed, "request %v was aborted by node %v", b.Request, a.Node)
	}
	t.removeRow(a)
	return Value{}, nil
}

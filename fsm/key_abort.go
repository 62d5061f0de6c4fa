package fsm

import "github.com/keycustodian/keycustodian/dkek"

// To create a key, a node first generates an object in its device, and then proposes a command that
// records the key. If the node crashes or times out in between, the device is left with an object
// that the state does not know. The node cannot simply delete it, because the command may still be
// committed. Instead it takes three steps:
//
//  1. It commits an [Abort], which ensures that the request can no longer create a key.
//  2. It deletes the object.
//  3. It commits an [AbortConfirm].

// Aborted is the row of an aborted request whose object has yet to be confirmed as deleted. Its key
// in a [Change] is the 16-byte request ID.
type Aborted struct {
	Request RequestID   `cbor:"1,keyasint"`
	Node    dkek.NodeID `cbor:"2,keyasint"` // the node whose device holds the object
	Index   uint64      `cbor:"3,keyasint"` // log index of the Abort
}

func (*Aborted) table() Table         { return TableAborts }
func (a *Aborted) primaryKey() string { return string(a.Request[:]) }

// Abort is the command that cancels a request to create a key. It is refused if the request has
// already created one. Once the Abort is accepted, the request is refused.
type Abort struct {
	// Request is the ID of the request to cancel.
	Request RequestID `cbor:"1,keyasint"`

	// Incarnation and Index are the cluster's incarnation and the node's applied log index at the
	// time when the object was generated.
	Incarnation uint64 `cbor:"2,keyasint"`
	Index       uint64 `cbor:"3,keyasint"`

	// Node is the node whose device holds the object. It must propose the command itself.
	Node dkek.NodeID `cbor:"4,keyasint"`
}

// Kind returns [KindAbort].
func (*Abort) Kind() Kind { return KindAbort }

func (cmd *Abort) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(cmd.Node); err != nil {
		return Value{}, err
	}
	if cmd.Request == (RequestID{}) || cmd.Request == t.command.Request {
		return Value{}, refuse(BadRequest, "malformed request: an abort must specify the ID of another request")
	}

	// An accepted Abort lets the node delete the object, so the state must be able to show that the
	// request created no key. It cannot if a recovery or restore has happened since the object was
	// generated, or if the state is older than the object: the log entry that created the key may be
	// lost. The Abort is then refused, and the node quarantines the object instead.
	if cmd.Incarnation != t.cluster().Incarnation {
		return Value{}, refuse(Conflict, "the device object must be quarantined: "+
			"it was created before a recovery or restore (incarnation %d, now %d)",
			cmd.Incarnation, t.cluster().Incarnation)
	}
	lastAppliedIndex := t.nextMeta.Index // not yet advanced to this command
	if cmd.Index > lastAppliedIndex {
		return Value{}, refuse(Conflict, "the device object must be quarantined: "+
			"it was created at log index %d, but the cluster is only at index %d", cmd.Index, lastAppliedIndex)
	}

	if _, ok := t.VersionByRequest(cmd.Request); ok {
		return Value{}, refuse(Exists, "cannot abort request %v: it has already created a key", cmd.Request)
	}
	if existing, ok := t.Aborted(cmd.Request); ok {
		if existing.Node != cmd.Node {
			return Value{}, refuse(WrongState, "request %v was aborted by node %v", cmd.Request, existing.Node)
		}
		return Value{}, nil // this node has already aborted the request
	}
	if t.rowCount(TableAborts) >= MaxAborts {
		return Value{}, refuse(TooMany,
			"too many aborted key requests are awaiting clean-up (the limit is %d): "+
				"check that every node and its device are online", MaxAborts)
	}
	t.putRow(&Aborted{Request: cmd.Request, Node: cmd.Node, Index: t.logIndex})

	// A delayed proposal of the request may arrive after AbortConfirm has removed the Aborted row.
	// It must not create a key whose object is gone, so store a refusal as the request's result.
	if !t.hasResult(cmd.Request) {
		t.putRow(&requestRow{
			ID:      cmd.Request,
			Index:   t.logIndex,
			Code:    Conflict,
			Message: "the request was aborted and created no key: retry with a new request ID",
		})
	}
	t.audit("key abort", cmd.Request.String(), "", newAttrs("member", t.formatNode(cmd.Node)))
	return Value{}, nil
}

// AbortConfirm is the command with which a node confirms that it has deleted the object of a request
// that it aborted. It removes the [Aborted] row, if there is one. The request's stored refusal is
// retained like any other result: see [MaxRetainedRequests].
type AbortConfirm struct {
	Request RequestID   `cbor:"1,keyasint"`
	Node    dkek.NodeID `cbor:"2,keyasint"`
}

// Kind returns [KindAbortConfirm].
func (*AbortConfirm) Kind() Kind { return KindAbortConfirm }

func (cmd *AbortConfirm) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(cmd.Node); err != nil {
		return Value{}, err
	}
	aborted, ok := t.Aborted(cmd.Request)
	if !ok {
		return Value{}, nil
	}
	if aborted.Node != cmd.Node {
		return Value{}, refuse(NotAllowed, "request %v was aborted by node %v", cmd.Request, aborted.Node)
	}
	t.removeRow(aborted)
	return Value{}, nil
}

package keys

import (
	"bytes"
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// The bytes that a request to sign carries for its approvers are only in the memory of the nodes, and only
// while its ceremony is open: what is in the log would be in backups for ever. The state limits how many
// ceremonies are open. Nobody is believed about the bytes, since the Open has their digest.
const (
	// MethodAttached asks a node for the bytes of a ceremony. Nodes of earlier versions lack it.
	MethodAttached = "key.attached"
	// MethodOffer tells a node that the caller has them. Nodes of earlier versions lack it.
	MethodOffer = "key.offer"

	attachedTime = 2 * time.Second  // for the other nodes' answers
	offerAgain   = 30 * time.Second // for nodes that have restarted
)

// AttachedQuestion names a ceremony, and the index of a state that has it.
type AttachedQuestion struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Index    uint64         `cbor:"2,keyasint"`
}

// attachments are the bytes that this node has.
type attachments struct {
	mu sync.Mutex
	of map[fsm.CeremonyID][]byte
}

func (a *attachments) get(id fsm.CeremonyID) []byte {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.of[id]
}

// add reports whether the bytes are new.
func (a *attachments) add(id fsm.CeremonyID, message []byte) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.of[id] != nil {
		return false
	}
	if a.of == nil {
		a.of = map[fsm.CeremonyID][]byte{}
	}
	a.of[id] = bytes.Clone(message)
	return true
}

func (a *attachments) drop(id fsm.CeremonyID) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.of, id)
}

// WithAttached returns a context under which a request to sign hands message to its approvers, whatever it is.
func WithAttached(ctx context.Context, message []byte) context.Context {
	a, _ := ctx.Value(askingKey{}).(askingSince)
	a.Attach = api.AttachAll
	return tobesigned.With(context.WithValue(ctx, askingKey{}, a), message)
}

// signedInput returns the one input that an open ceremony permits to sign, and how long it stays open. For
// all other ceremonies it returns nil.
func (k *Keys) signedInput(view *fsm.View, id fsm.CeremonyID) (*fsm.UseInput, time.Duration) {
	row, ok := view.Ceremony(id)
	now := max(view.Time(), k.node.Now().UnixMilli())
	if !ok || row.Outcome != fsm.OutcomeOpen || now > row.Expires {
		return nil, 0
	}
	o, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil || o.Use == nil || o.Use.Action != fsm.ActionSign {
		return nil, 0
	}
	return o.Use.Input, time.Duration(row.Expires-now+1) * time.Millisecond
}

// wantsBytes reports whether a ceremony takes bytes, and this node has none.
func (k *Keys) wantsBytes(id fsm.CeremonyID) bool {
	input, _ := k.signedInput(k.node.View(), id)
	return input != nil && k.attached.get(id) == nil
}

// attach keeps the bytes of a request that lacks approvals, if it has any, and offers them to the other nodes.
func (k *Keys) attach(ctx context.Context, id fsm.CeremonyID, which api.Attach) {
	if !k.wantsBytes(id) {
		return
	}
	if message := tobesigned.From(ctx); which.Permits(message) && k.hold(id, message) {
		k.offer(ctx, id)
	}
}

// hold keeps bytes until their ceremony ends. It returns false if they are not its input, or are not new.
func (k *Keys) hold(id fsm.CeremonyID, message []byte) bool {
	input, _ := k.signedInput(k.node.View(), id)
	if input == nil || len(message) == 0 || len(message) > api.MaxAttached {
		return false
	}
	hash, err := api.HashNamed(input.Hash)
	if err != nil || !tobesigned.HasDigest(message, hash, input.Digest) || !k.attached.add(id, message) {
		return false
	}
	k.node.Go(func(ctx context.Context) {
		defer k.attached.drop(id)
		k.offerWhileOpen(ctx, id)
	})
	return true
}

// offerWhileOpen returns when a ceremony has ended.
func (k *Keys) offerWhileOpen(ctx context.Context, id fsm.CeremonyID) {
	m, err := k.node.Membership()
	for next := time.Now().Add(offerAgain); err == nil; {
		changed := m.State.Changed()
		input, left := k.signedInput(k.node.View(), id)
		if input == nil {
			return
		}
		if time.Until(next) <= 0 {
			k.offer(ctx, id)
			next = time.Now().Add(offerAgain)
		}
		err = k.awaitChange(ctx, changed, min(left, time.Until(next)))
	}
}

func (k *Keys) offer(ctx context.Context, id fsm.CeremonyID) {
	view := k.node.View()
	k.node.QueryOtherMembers(ctx, view, attachedTime, func(ctx context.Context, other dkek.NodeID) {
		_ = k.node.CallMember(ctx, other, MethodOffer, AttachedQuestion{id, view.Index()}, &local.Empty{}) // it gets the next offer, or asks
	})
}

func (k *Keys) answerOffer(ctx context.Context, from *fsm.Member, q AttachedQuestion) (local.Empty, error) {
	ctx, cancel := context.WithTimeout(ctx, k.node.ScaleTimeout(attachedTime))
	defer cancel()
	err := k.node.WaitApplied(ctx, q.Index)
	if err == nil && k.wantsBytes(q.Ceremony) {
		k.fetch(ctx, from.ID, q.Ceremony)
	}
	return local.Empty{}, err
}

func (k *Keys) fetch(ctx context.Context, from dkek.NodeID, id fsm.CeremonyID) (kept bool) {
	var message []byte
	return k.node.CallMember(ctx, from, MethodAttached, AttachedQuestion{Ceremony: id}, &message) == nil && k.hold(id, message)
}

func (k *Keys) answerAttached(_ context.Context, _ *fsm.Member, q AttachedQuestion) ([]byte, error) {
	return append([]byte{}, k.attached.get(q.Ceremony)...), nil
}

// Attached returns the bytes that the request of an open ceremony has carried, or nil. If this node lacks
// them, it asks the others. The caller must not change them.
func (k *Keys) Attached(ctx context.Context, id fsm.CeremonyID) []byte {
	if input, _ := k.signedInput(k.node.View(), id); input == nil {
		return nil
	}
	if k.attached.get(id) == nil {
		ctx, found := context.WithCancel(ctx)
		defer found()
		k.node.QueryOtherMembers(ctx, k.node.View(), attachedTime, func(ctx context.Context, other dkek.NodeID) {
			if k.fetch(ctx, other, id) {
				found()
			}
		})
	}
	return k.attached.get(id)
}

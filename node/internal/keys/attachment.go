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
	// MethodFetchAttachment asks a node for the bytes of a ceremony. Nodes of earlier versions lack it.
	MethodFetchAttachment = "key.attached"
	// MethodOfferAttachment tells a node that the caller has them. Nodes of earlier versions lack it.
	MethodOfferAttachment = "key.offer"

	attachmentTimeout       = 2 * time.Second  // for the other nodes' answers
	attachmentOfferInterval = 30 * time.Second // for nodes that have restarted
)

// AttachmentRequest names a ceremony, and the index of a state that has it.
type AttachmentRequest struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Index    uint64         `cbor:"2,keyasint"`
}

// attachmentStore are the bytes that this node has.
type attachmentStore struct {
	mu         sync.Mutex
	byCeremony map[fsm.CeremonyID][]byte
}

func (a *attachmentStore) get(id fsm.CeremonyID) []byte {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.byCeremony[id]
}

// add reports whether the bytes are new.
func (a *attachmentStore) add(id fsm.CeremonyID, message []byte) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.byCeremony[id] != nil {
		return false
	}
	if a.byCeremony == nil {
		a.byCeremony = map[fsm.CeremonyID][]byte{}
	}
	a.byCeremony[id] = bytes.Clone(message)
	return true
}

func (a *attachmentStore) remove(id fsm.CeremonyID) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.byCeremony, id)
}

// WithAttachment returns a context under which a request to sign hands message to its approvers, whatever it is.
func WithAttachment(ctx context.Context, message []byte) context.Context {
	a, _ := ctx.Value(approvalOptionsKey{}).(timedApprovalOptions)
	a.Attach = api.AttachAll
	return tobesigned.With(context.WithValue(ctx, approvalOptionsKey{}, a), message)
}

// openSigningInput returns the one input that an open ceremony permits to sign, and how long it stays open. For
// all other ceremonies it returns nil.
func (k *Keys) openSigningInput(view *fsm.View, id fsm.CeremonyID) (*fsm.UseInput, time.Duration) {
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

// isAttachmentMissing reports whether a ceremony takes bytes, and this node has none.
func (k *Keys) isAttachmentMissing(id fsm.CeremonyID) bool {
	input, _ := k.openSigningInput(k.node.View(), id)
	return input != nil && k.attachments.get(id) == nil
}

// storeAndOfferAttachment keeps the bytes of a request that lacks approvals, if it has any, and offers them to the other nodes.
func (k *Keys) storeAndOfferAttachment(ctx context.Context, id fsm.CeremonyID, which api.Attach) {
	if !k.isAttachmentMissing(id) {
		return
	}
	if message := tobesigned.From(ctx); which.Permits(message) && k.verifyAndStoreAttachment(id, message) {
		k.offerAttachment(ctx, id)
	}
}

// verifyAndStoreAttachment keeps bytes until their ceremony ends. It returns false if they are not its input, or are not new.
func (k *Keys) verifyAndStoreAttachment(id fsm.CeremonyID, message []byte) bool {
	input, _ := k.openSigningInput(k.node.View(), id)
	if input == nil || len(message) == 0 || len(message) > api.MaxAttached {
		return false
	}
	hash, err := api.HashNamed(input.Hash)
	if err != nil || !tobesigned.HasDigest(message, hash, input.Digest) || !k.attachments.add(id, message) {
		return false
	}
	k.node.Go(func(ctx context.Context) {
		defer k.attachments.remove(id)
		k.offerAttachmentLoop(ctx, id)
	})
	return true
}

// offerAttachmentLoop returns when a ceremony has ended.
func (k *Keys) offerAttachmentLoop(ctx context.Context, id fsm.CeremonyID) {
	m, err := k.node.Membership()
	for next := time.Now().Add(attachmentOfferInterval); err == nil; {
		changed := m.State.Changed()
		input, left := k.openSigningInput(k.node.View(), id)
		if input == nil {
			return
		}
		if time.Until(next) <= 0 {
			k.offerAttachment(ctx, id)
			next = time.Now().Add(attachmentOfferInterval)
		}
		err = k.awaitStateChange(ctx, changed, min(left, time.Until(next)))
	}
}

func (k *Keys) offerAttachment(ctx context.Context, id fsm.CeremonyID) {
	view := k.node.View()
	k.node.QueryOtherMembers(ctx, view, attachmentTimeout, func(ctx context.Context, other dkek.NodeID) {
		_ = k.node.CallMember(ctx, other, MethodOfferAttachment, AttachmentRequest{id, view.Index()}, &local.Empty{}) // it gets the next offer, or asks
	})
}

func (k *Keys) handleOfferAttachment(ctx context.Context, from *fsm.Member, q AttachmentRequest) (local.Empty, error) {
	ctx, cancel := context.WithTimeout(ctx, k.node.ScaleTimeout(attachmentTimeout))
	defer cancel()
	err := k.node.WaitApplied(ctx, q.Index)
	if err == nil && k.isAttachmentMissing(q.Ceremony) {
		k.fetchAndStoreAttachment(ctx, from.ID, q.Ceremony)
	}
	return local.Empty{}, err
}

func (k *Keys) fetchAndStoreAttachment(ctx context.Context, from dkek.NodeID, id fsm.CeremonyID) (kept bool) {
	var message []byte
	return k.node.CallMember(ctx, from, MethodFetchAttachment, AttachmentRequest{Ceremony: id}, &message) == nil && k.verifyAndStoreAttachment(id, message)
}

func (k *Keys) handleFetchAttachment(_ context.Context, _ *fsm.Member, q AttachmentRequest) ([]byte, error) {
	return append([]byte{}, k.attachments.get(q.Ceremony)...), nil
}

// FindAttachment returns the bytes that the request of an open ceremony has carried, or nil. If this node lacks
// them, it asks the others. The caller must not change them.
func (k *Keys) FindAttachment(ctx context.Context, id fsm.CeremonyID) []byte {
	if input, _ := k.openSigningInput(k.node.View(), id); input == nil {
		return nil
	}
	if k.attachments.get(id) == nil {
		ctx, found := context.WithCancel(ctx)
		defer found()
		k.node.QueryOtherMembers(ctx, k.node.View(), attachmentTimeout, func(ctx context.Context, other dkek.NodeID) {
			if k.fetchAndStoreAttachment(ctx, other, id) {
				found()
			}
		})
	}
	return k.attachments.get(id)
}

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

// When a signature requires approvals, its ceremony contains only a digest of the message. So that
// approvers can read what they approve, the caller can attach the message itself.
//
// An attachment is not written to the Raft log, because it would then stay in backups for ever.
// Nodes hold it in memory, and only while its ceremony is open. The state machine limits the number
// of open ceremonies, which bounds that memory. A node that has an attachment offers it to the other
// members, which then fetch it. No sender has to be trusted, because each node verifies the message
// against the digest in the ceremony request.

const (
	// MethodFetchAttachment is the peer RPC that returns the attachment of a ceremony.
	MethodFetchAttachment = "key.attached"
	// MethodOfferAttachment is the peer RPC by which a node announces that it has the attachment of a
	// ceremony.
	MethodOfferAttachment = "key.offer"

	// attachmentTimeout is how long a node waits for the responses of the other members.
	attachmentTimeout = 2 * time.Second
	// attachmentOfferInterval is how often an offer is repeated, for members that have restarted.
	attachmentOfferInterval = 30 * time.Second
)

// AttachmentRequest is the request of [MethodFetchAttachment] and [MethodOfferAttachment].
type AttachmentRequest struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	// Index is a log index at which the ceremony exists. The recipient of an offer waits until it has
	// applied that index. A fetch leaves it 0.
	Index uint64 `cbor:"2,keyasint"`
}

// attachmentStore holds this node's attachments. The zero value is an empty store.
type attachmentStore struct {
	mu         sync.Mutex
	byCeremony map[fsm.CeremonyID][]byte
}

// get returns the attachment of a ceremony, or nil. The caller must not modify it.
func (s *attachmentStore) get(id fsm.CeremonyID) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.byCeremony[id]
}

// add stores a copy of message, unless the ceremony already has an attachment. It reports whether
// it stored the message.
func (s *attachmentStore) add(id fsm.CeremonyID, message []byte) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byCeremony[id] != nil {
		return false
	}
	if s.byCeremony == nil {
		s.byCeremony = map[fsm.CeremonyID][]byte{}
	}
	s.byCeremony[id] = bytes.Clone(message)
	return true
}

func (s *attachmentStore) remove(id fsm.CeremonyID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.byCeremony, id)
}

// WithAttachment returns a context under which a signing request attaches message for its approvers. By
// default, a message is attached only if it is of a known kind, such as an X.509 certificate or an SSH
// login. WithAttachment overrides [ApprovalOptions.Attach], so that any message is attached.
func WithAttachment(ctx context.Context, message []byte) context.Context {
	options, _ := ctx.Value(approvalOptionsKey{}).(timedApprovalOptions)
	options.Attach = api.AttachAll
	// The context carries two values: the changed options, and the message (see [tobesigned.FromContext]).
	return tobesigned.WithMessage(context.WithValue(ctx, approvalOptionsKey{}, options), message)
}

// attachableInput returns the description of the input that a ceremony is to approve for signing, and how
// long the ceremony remains valid. The input is nil unless the ceremony is open and is about signing one
// specific input. Only such a ceremony can have an attachment.
func (k *Keys) attachableInput(view *fsm.View, id fsm.CeremonyID) (*fsm.UseInput, time.Duration) {
	ceremony, ok := view.Ceremony(id)
	now := k.node.CurrentLogTime(view)
	if !ok || ceremony.Outcome != fsm.OutcomeOpen || now > ceremony.Expires {
		return nil, 0
	}
	request, err := fsm.ParseCeremonyRequest(ceremony.Open) // ceremony.Open is the encoded request
	if err != nil || request.Use == nil || request.Use.Action != fsm.ActionSign {
		return nil, 0
	}
	// Expires is the last millisecond in which the ceremony is valid, hence the +1.
	return request.Use.Input, time.Duration(ceremony.Expires-now+1) * time.Millisecond
}

// isAttachmentMissing reports whether a ceremony can have an attachment, but this node has none.
func (k *Keys) isAttachmentMissing(id fsm.CeremonyID) bool {
	input, _ := k.attachableInput(k.node.View(), id)
	return input != nil && k.attachments.get(id) == nil
}

// storeAndOfferAttachment stores the message that ctx carries as the attachment of a ceremony, and
// offers it to the other members. It does nothing if no attachment is missing, if ctx has no
// matching message, or if the message is not of one of the given kinds.
func (k *Keys) storeAndOfferAttachment(ctx context.Context, id fsm.CeremonyID, kinds api.Attach) {
	if !k.isAttachmentMissing(id) {
		return
	}
	message := tobesigned.FromContext(ctx)
	if !kinds.Permits(message) {
		return
	}
	if stored := k.verifyAndStoreAttachment(id, message); stored {
		k.offerAttachment(ctx, id)
	}
}

// verifyAndStoreAttachment stores message as the attachment of a ceremony, and reports whether it
// did so. The message must match the ceremony's digest, and the ceremony must not have an attachment
// yet. A new goroutine then offers the attachment periodically, and removes it when the ceremony ends.
func (k *Keys) verifyAndStoreAttachment(id fsm.CeremonyID, message []byte) bool {
	input, _ := k.attachableInput(k.node.View(), id)
	if input == nil || len(message) == 0 || len(message) > api.MaxAttached {
		return false
	}
	hash, err := api.HashNamed(input.Hash)
	if err != nil || !tobesigned.MatchesDigest(message, hash, input.Digest) {
		return false
	}
	if added := k.attachments.add(id, message); !added {
		return false
	}
	k.node.Go(func(ctx context.Context) {
		defer k.attachments.remove(id)
		k.offerAttachmentLoop(ctx, id)
	})
	return true
}

// offerAttachmentLoop offers the attachment of a ceremony every [attachmentOfferInterval]. It
// returns when the ceremony has closed or expired, or when ctx is done.
func (k *Keys) offerAttachmentLoop(ctx context.Context, id fsm.CeremonyID) {
	membership, err := k.node.Membership()
	if err != nil {
		return
	}
	nextOffer := time.Now().Add(attachmentOfferInterval)
	for {
		changed := membership.State.Changed()
		input, expiresIn := k.attachableInput(k.node.View(), id)
		if input == nil {
			return
		}
		if time.Until(nextOffer) <= 0 {
			k.offerAttachment(ctx, id)
			nextOffer = time.Now().Add(attachmentOfferInterval)
		}
		if err := k.awaitStateChange(ctx, changed, min(expiresIn, time.Until(nextOffer))); err != nil {
			return
		}
	}
}

// offerAttachment notifies the other members that this node has the attachment of a ceremony.
func (k *Keys) offerAttachment(ctx context.Context, id fsm.CeremonyID) {
	view := k.node.View()
	k.node.QueryOtherMembers(ctx, view, attachmentTimeout, func(ctx context.Context, peer dkek.NodeID) {
		// A member that misses this offer receives the next one, or fetches the attachment on demand.
		_ = k.node.CallMember(ctx, peer, MethodOfferAttachment, AttachmentRequest{id, view.Index()}, &local.Empty{})
	})
}

// handleOfferAttachment serves [MethodOfferAttachment]. If this node is missing the attachment, it
// fetches it from the member that made the offer.
func (k *Keys) handleOfferAttachment(ctx context.Context, from *fsm.Member,
	req AttachmentRequest) (local.Empty, error) {
	ctx, cancel := context.WithTimeout(ctx, k.node.ScaleTimeout(attachmentTimeout))
	defer cancel()
	if err := k.node.WaitApplied(ctx, req.Index); err != nil {
		return local.Empty{}, err
	}
	if k.isAttachmentMissing(req.Ceremony) {
		k.fetchAndStoreAttachment(ctx, from.ID, req.Ceremony)
	}
	return local.Empty{}, nil
}

// fetchAndStoreAttachment requests the attachment of a ceremony from peer, and reports whether it
// stored the response.
func (k *Keys) fetchAndStoreAttachment(ctx context.Context, peer dkek.NodeID, id fsm.CeremonyID) (stored bool) {
	var message []byte
	err := k.node.CallMember(ctx, peer, MethodFetchAttachment, AttachmentRequest{Ceremony: id}, &message)
	if err != nil {
		return false
	}
	return k.verifyAndStoreAttachment(id, message)
}

// handleFetchAttachment serves [MethodFetchAttachment]. If this node has no attachment, the response
// is an empty, non-nil slice.
func (k *Keys) handleFetchAttachment(_ context.Context, _ *fsm.Member, req AttachmentRequest) ([]byte, error) {
	return append([]byte{}, k.attachments.get(req.Ceremony)...), nil
}

// FindAttachment returns the message attached to an open ceremony, or nil. If this node does not
// have it, FindAttachment queries the other members. The caller must not modify the result.
func (k *Keys) FindAttachment(ctx context.Context, id fsm.CeremonyID) []byte {
	if input, _ := k.attachableInput(k.node.View(), id); input == nil {
		return nil
	}
	if k.attachments.get(id) == nil {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		k.node.QueryOtherMembers(ctx, k.node.View(), attachmentTimeout, func(ctx context.Context, peer dkek.NodeID) {
			if stored := k.fetchAndStoreAttachment(ctx, peer, id); stored {
				cancel() // do not wait for the remaining members
			}
		})
	}
	return k.attachments.get(id)
}

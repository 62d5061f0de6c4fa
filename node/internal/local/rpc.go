package local

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// This file implements typed RPCs between nodes. Package transport authenticates the peers and
// carries the bytes. This layer encodes requests and responses as CBOR, and maps known errors to
// codes and back, so that [errors.Is] works for them across a call. Use [Handle] to serve a method
// and [Node.CallMember] to call it.

// WireEncoder and WireDecoder convert the bodies of RPCs, and the node's own files, to and from deterministic CBOR.
// Decoding is strict: in particular, an unknown field is an error, because it might restrict what the message permits.
var (
	WireEncoder = mustMode(cbor.CoreDetEncOptions().EncMode())
	WireDecoder = newDecoder(cbor.ExtraDecErrorUnknownField)
)

// reportDecoder is like [WireDecoder], but ignores unknown fields. See [Node.RequestReport].
var reportDecoder = newDecoder(cbor.ExtraDecErrorNone)

func newDecoder(extraErrors cbor.ExtraDecErrorCond) cbor.DecMode {
	return mustMode(cbor.DecOptions{
		DupMapKey:         cbor.DupMapKeyEnforcedAPF,
		ExtraReturnErrors: extraErrors,
		IndefLength:       cbor.IndefLengthForbidden,
		TagsMd:            cbor.TagsForbidden,
		MaxNestedLevels:   16,
	}.DecMode())
}

func mustMode[M any](mode M, err error) M {
	if err != nil {
		panic(err) // the options are constants, so this is a programming error
	}
	return mode
}

// wireErrorCodes maps sentinel errors to the codes that represent them in a response. Packages fsm
// and transport define further codes.
//
// An error can match several entries, and the first one is sent. The entries for the outcome of a
// proposed command therefore come before those for the cause of a failure.
var wireErrorCodes = []struct {
	code     string
	sentinel error
}{
	{"outcome-unknown", replog.ErrOutcomeUnknown},
	{"not-appended", replog.ErrNotAppended},
	{"no-leader", replog.ErrNoLeader},
	{"not-leading", replog.ErrNotLeader},
	{"sealed", ErrSealed},
	{"no-cluster", ErrNoCluster},
	{"stale", ErrStale},
	{"no-dkek", ErrNoDKEK},
	{"rebuilding", ErrRebuilding},
	{"not-here", ErrNotHere},
	{"forbidden", ErrForbidden},
	{"put-back", replog.ErrHostRestored},
	// ceremony.ErrLost is deliberately omitted. A node that sees that error concludes that it has lost
	// its own secret for a ceremony, and aborts the ceremony. A peer's response must not be able to
	// cause that.
}

// A PeerError is an error in an RPC response, either received from another node or about to be sent.
type PeerError struct {
	Code     string
	Message  string
	Sentinel error // in a received error, the sentinel for Code; nil if Code is not in wireErrorCodes
}

// Error returns e.Message.
func (e *PeerError) Error() string { return e.Message }

// Unwrap returns e.Sentinel.
func (e *PeerError) Unwrap() error { return e.Sentinel }

// ErrorCode returns e.Code. Package transport calls it to obtain the code for a response.
func (e *PeerError) ErrorCode() string { return e.Code }

// ToWireError prepares a handler's error for sending. It converts an [fsm.Error], or an error that
// matches an entry of [wireErrorCodes], to a [PeerError] with the corresponding code. Any other
// error retains its chain. The advice for the error is appended to its message.
func ToWireError(err error) error {
	if err == nil {
		return nil
	}
	hint := hints.ForError(err)
	var fsmErr *fsm.Error
	if errors.As(err, &fsmErr) {
		return &PeerError{Code: string(fsmErr.Code), Message: causes.JoinHint(fsmErr.Message, hint)}
	}
	for _, entry := range wireErrorCodes {
		if errors.Is(err, entry.sentinel) {
			return &PeerError{Code: entry.code, Message: causes.JoinHint(err.Error(), hint)}
		}
	}
	joined := causes.JoinHint(err.Error(), hint)
	if joined == err.Error() {
		return err
	}
	return fmt.Errorf("%s%.0w", joined, err) // the verb %.0w wraps err without printing its message
}

// RelayedRefusal returns the refusal that another node has sent, with the advice that is appended to its message.
func RelayedRefusal(code fsm.Code, joined string) *fsm.Error {
	message, hint := splitReceived(joined)
	refusal := &fsm.Error{Code: code, Message: message}
	if hint == "" {
		return refusal
	}
	return refusal.WithCause(cause.Other, hint)
}

// splitReceived separates a message from another machine and its hint, and makes both safe for logs and terminals.
// Newlines occur legitimately, as separators from errors.Join. They are replaced only after the split, because the
// replacement could otherwise form a separator.
func splitReceived(joined string) (message, hint string) {
	message, hint = causes.SplitHint(joined)
	return api.OneLine(strings.ReplaceAll(message, "\n", "; ")), api.OneLine(hint)
}

// FromWireError is the inverse of [ToWireError]. It converts an error response to an [fsm.Error] if
// it has one of that type's codes, and to a [PeerError] otherwise. An error that is not a response,
// such as a connection failure, is returned unchanged.
func FromWireError(err error) error {
	var remoteErr *transport.RemoteError
	if !errors.As(err, &remoteErr) {
		return err
	}
	for _, code := range fsm.Codes() {
		if remoteErr.Code == string(code) {
			return RelayedRefusal(code, remoteErr.Message)
		}
	}
	message, hint := splitReceived(remoteErr.Message)
	peerErr := &PeerError{Code: remoteErr.Code, Message: message}
	for _, entry := range wireErrorCodes {
		if remoteErr.Code == entry.code {
			peerErr.Sentinel = entry.sentinel
		}
	}
	if hint != "" {
		return hints.Wrap(hint, peerErr)
	}
	return peerErr
}

// CallMember is like [Node.CallPeer], but looks up the fingerprint and address of a member in the
// local state. It fails if id is not a member.
func (n *Node) CallMember(ctx context.Context, id dkek.NodeID, method string, request, response any) error {
	member, ok := n.View().Member(id)
	if !ok {
		return fmt.Errorf("node: call %s: node %s is not a member", method, id)
	}
	peer := transport.Peer{Fingerprint: transport.Fingerprint(member.Fingerprint), Addr: member.Addr}
	return n.CallPeer(ctx, peer, method, request, response)
}

// RequestReport is like [Node.CallMember], but ignores unknown fields in the response, so that a later release can add
// some. It is for methods that only report on the member. A response that grants or restricts something must be
// understood in full.
func (n *Node) RequestReport(ctx context.Context, id dkek.NodeID, method string, request, report any) error {
	var encoded cbor.RawMessage
	if err := n.CallMember(ctx, id, method, request, &encoded); err != nil {
		return err
	}
	if err := reportDecoder.Unmarshal(encoded, report); err != nil {
		return operr.Wrap(err, "call %s: cannot decode the response", method)
	}
	return nil
}

// CallPeer calls a method of another node, and decodes the result into response, which must be a
// pointer. If the peer responds with an error, it is converted by [FromWireError].
func (n *Node) CallPeer(ctx context.Context, peer transport.Peer, method string, request, response any) error {
	peer.Addr = NormaliseAddress(peer.Addr)
	return CallWith(ctx, n.server.Peers().Call, peer, method, request, response)
}

// CallWith is like [Node.CallPeer], but sends the encoded request with the given function instead
// of over the node's pooled connections, and does not normalise the peer's address.
func CallWith(ctx context.Context, send func(context.Context, transport.Peer, string, []byte) ([]byte, error),
	peer transport.Peer, method string, request, response any) error {
	body, err := WireEncoder.Marshal(request)
	if err != nil {
		return operr.Wrap(err, "call %s", method)
	}
	body, err = send(ctx, peer, method, body)
	if err != nil {
		return FromWireError(err)
	}
	if err := WireDecoder.Unmarshal(body, response); err != nil {
		return operr.Wrap(err, "call %s: cannot decode the response", method)
	}
	return nil
}

// Handle registers the handler for an RPC method that only members may call. The handler is passed
// the calling member, which has proved possession of its node key in the TLS handshake.
//
// Handle must be called after [Node.Listen]. It panics if the method cannot be registered.
func Handle[Req, Resp any](n *Node, method string,
	handler func(ctx context.Context, from *fsm.Member, request Req) (Resp, error)) {
	HandleAnyPeer(n, method, func(ctx context.Context, from dkek.Fingerprint, request Req) (response Resp, err error) {
		member, ok := n.awaitMember(ctx, from)
		if !ok {
			// A node that is catching up must receive the Raft log from members that its state does not list
			// yet. The transport therefore also admits peers that were named in the response to this node's
			// join request, or by another member. Such peers must not call this method.
			return response, &transport.RemoteError{
				Code:    transport.CodeNotMember,
				Message: "this node does not recognise the caller as a member yet",
			}
		}
		return handler(ctx, member, request)
	})
}

// HandleAnyPeer is like [Handle], but serves every peer that the transport admits, even if the
// local state does not list it as a member yet. The handler is passed the fingerprint of the peer's
// node key.
func HandleAnyPeer[Req, Resp any](n *Node, method string,
	handler func(ctx context.Context, from dkek.Fingerprint, request Req) (Resp, error)) {
	serve := func(ctx context.Context, from transport.Fingerprint, body []byte) ([]byte, error) {
		var request Req
		if err := WireDecoder.Unmarshal(body, &request); err != nil {
			return nil, &transport.RemoteError{
				Code:    transport.CodeMalformed,
				Message: "malformed request: cannot decode the body",
			}
		}
		response, err := handler(ctx, dkek.Fingerprint(from), request)
		if err != nil {
			return nil, ToWireError(err)
		}
		return WireEncoder.Marshal(response)
	}
	if err := n.server.Peers().Handle(method, serve); err != nil {
		panic(err) // method names are constants, so this is a programming error
	}
}

// awaitMemberTimeout is how long an incoming RPC waits for its caller to appear in the local state.
const awaitMemberTimeout = 3 * time.Second

// awaitMember returns the member with the given fingerprint. A node that has just started may not
// have applied the log entry that added the member, so awaitMember waits up to [awaitMemberTimeout]
// for it. It returns false if the member does not appear, or if this node is in no cluster.
func (n *Node) awaitMember(ctx context.Context, fingerprint dkek.Fingerprint) (*fsm.Member, bool) {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(awaitMemberTimeout))
	defer cancel()
	m, err := n.Membership()
	if err != nil {
		return nil, false
	}
	for {
		changed := m.State.Changed() // before reading the state, so that no change is missed
		if member, ok := m.State.State().MemberByFingerprint(fingerprint); ok {
			return member, true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, false
		}
	}
}

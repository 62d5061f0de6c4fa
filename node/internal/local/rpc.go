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
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// Bodies of peer calls are deterministic CBOR, read strictly: a field that this
// version does not know is an error.
var (
	WireEncoder = mustMode(cbor.CoreDetEncOptions().EncMode())
	WireDecoder = mustMode(cbor.DecOptions{
		DupMapKey: cbor.DupMapKeyEnforcedAPF, ExtraReturnErrors: cbor.ExtraDecErrorUnknownField,
		IndefLength: cbor.IndefLengthForbidden, TagsMd: cbor.TagsForbidden, MaxNestedLevels: 16,
	}.DecMode())
)

func mustMode[M any](mode M, err error) M {
	if err != nil {
		panic(err) // the options are constants
	}
	return mode
}

// wireErrorCodes are the codes of peer calls in addition to those of fsm and transport. The first
// match is sent, so the outcome of a command comes before its reason.
var wireErrorCodes = []struct {
	code string
	base error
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
	// ErrLost is not here: by it a node ends a ceremony for something that it has lost itself.
}

// PeerError is an error that another node answered, or that is sent to one.
type PeerError struct {
	Code     string
	Message  string
	Sentinel error // what errors.Is finds; nil for an unknown code
}

func (e *PeerError) Error() string     { return e.Message }
func (e *PeerError) Unwrap() error     { return e.Sentinel }
func (e *PeerError) ErrorCode() string { return e.Code }

// ToWireError gives an error the code by which FromWireError restores it.
func ToWireError(err error) error {
	if err == nil {
		return nil
	}
	var refused *fsm.Error
	if errors.As(err, &refused) {
		return &PeerError{Code: string(refused.Code), Message: refused.Message}
	}
	for _, known := range wireErrorCodes {
		if errors.Is(err, known.base) {
			return &PeerError{Code: known.code, Message: err.Error()}
		}
	}
	return err
}

// FromWireError restores an error that ToWireError encoded.
func FromWireError(err error) error {
	var remote *transport.RemoteError
	if !errors.As(err, &remote) {
		return err
	}
	text := api.OneLine(strings.ReplaceAll(remote.Message, "\n", "; ")) // joined errors have a line each
	for _, code := range fsm.Codes() {
		if remote.Code == string(code) {
			return &fsm.Error{Code: code, Message: text}
		}
	}
	far := &PeerError{Code: remote.Code, Message: text}
	for _, known := range wireErrorCodes {
		if remote.Code == known.code {
			far.Sentinel = known.base
		}
	}
	return far
}

// IsUnknownMethod reports whether the other node does not know the method, because its version is older.
func IsUnknownMethod(err error) bool {
	var said *PeerError
	return errors.As(err, &said) && said.Code == transport.CodeUnknownMethod
}

// CallMember asks another member.
func (n *Node) CallMember(ctx context.Context, to dkek.NodeID, method string, request, answer any) error {
	member, ok := n.View().Member(to)
	if !ok {
		return fmt.Errorf("node: call %s: node %s is no member", method, to)
	}
	return n.CallPeer(ctx, transport.Peer{Fingerprint: transport.Fingerprint(member.Fingerprint), Addr: member.Addr}, method, request, answer)
}

// CallPeer calls a method of another node, with request and answer in CBOR.
func (n *Node) CallPeer(ctx context.Context, peer transport.Peer, method string, request, answer any) error {
	peer.Addr = NormaliseAddress(peer.Addr)
	return CallWith(ctx, n.server.Peers().Call, peer, method, request, answer)
}

// CallWith is [Node.CallPeer] with another function that makes the call.
func CallWith(ctx context.Context, call func(context.Context, transport.Peer, string, []byte) ([]byte, error),
	peer transport.Peer, method string, request, answer any) error {
	body, err := WireEncoder.Marshal(request)
	if err != nil {
		return operr.Wrap(err, "call %s", method)
	}
	body, err = call(ctx, peer, method, body)
	if err != nil {
		return FromWireError(err)
	}
	if err := WireDecoder.Unmarshal(body, answer); err != nil {
		return operr.Wrap(err, "call %s: the answer cannot be read", method)
	}
	return nil
}

// Handle answers members' calls of one method. from is the caller, who proved
// its key on this connection.
func Handle[Q, A any](n *Node, method string, answer func(ctx context.Context, from *fsm.Member, request Q) (A, error)) {
	HandleAnyPeer(n, method, func(ctx context.Context, from dkek.Fingerprint, request Q) (a A, err error) {
		member, ok := n.awaitMember(ctx, from)
		if !ok {
			// The transport admits this peer for Raft only, because of a join's answer or
			// another member's word.
			return a, &transport.RemoteError{Code: transport.CodeNotMember, Message: "this node does not know you yet"}
		}
		return answer(ctx, member, request)
	})
}

// HandleAnyPeer is Handle for methods that a peer may call before this node's state knows it as a
// member.
func HandleAnyPeer[Q, A any](n *Node, method string, answer func(ctx context.Context, from dkek.Fingerprint, request Q) (A, error)) {
	err := n.server.Peers().Handle(method, func(ctx context.Context, from transport.Fingerprint, body []byte) ([]byte, error) {
		var request Q
		if err := WireDecoder.Unmarshal(body, &request); err != nil {
			return nil, &transport.RemoteError{Code: transport.CodeMalformed, Message: "the request cannot be read"}
		}
		out, err := answer(ctx, dkek.Fingerprint(from), request)
		if err != nil {
			return nil, ToWireError(err)
		}
		return WireEncoder.Marshal(out)
	})
	if err != nil {
		panic(err) // the method's name is a constant
	}
}

// awaitMemberTimeout is how long a call waits for a node that has just started: it learns from its log
// who the caller is.
const awaitMemberTimeout = 3 * time.Second

func (n *Node) awaitMember(ctx context.Context, f dkek.Fingerprint) (*fsm.Member, bool) {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(awaitMemberTimeout))
	defer cancel()
	m, err := n.Membership()
	if err != nil {
		return nil, false
	}
	for {
		changed := m.State.Changed()
		if member, ok := m.State.State().MemberByFingerprint(f); ok {
			return member, true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, false
		}
	}
}

package members

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// MethodPropose asks the leader to append a [ProposeRequest] to the log.
const MethodPropose = "log.propose"

// MethodReadIndex asks the leader for the index that a state must have reached for a current read.
const MethodReadIndex = "log.read-index"

// Methods of peer calls that carry the log.
const (
	MethodAppliedIndex = "log.applied"
	// MethodReadIndexInTerm is MethodReadIndex with the caller's term. Members before 0.5.0 do not know it.
	MethodReadIndexInTerm = "log.read-in-term"
	// MethodHostTerm asks for the Raft term of the program around a member. Members of older
	// versions do not know it.
	MethodHostTerm = "log.host-term"
)

// ProposeRequest is an encoded command that a member passes to the leader.
type ProposeRequest struct {
	Command []byte `cbor:"1,keyasint"`
}

// ProposeResponse is what became of a proposal that was applied.
type ProposeResponse struct {
	Index    uint64     `cbor:"1,keyasint"`
	Err      *fsm.Error `cbor:"2,keyasint,omitempty"`
	Value    fsm.Value  `cbor:"3,keyasint"`
	Repeated bool       `cbor:"4,keyasint,omitempty"`
}

// LogIndex is a request or an answer that consists of an index in the log.
type LogIndex struct {
	Index uint64 `cbor:"1,keyasint"`
}

// LogTerm is a request or an answer that consists of a member's Raft term.
type LogTerm struct {
	Term uint64 `cbor:"1,keyasint"`
}

// PeerLogClient asks other members' logs.
type PeerLogClient struct {
	Node      *local.Node
	Directory *directory
}

// ForwardProposal implements PeerClient.
func (p PeerLogClient) ForwardProposal(ctx context.Context, leader replog.Peer, command []byte) (replog.AppliedCommand, error) {
	var answer ProposeResponse
	err := p.call(ctx, leader, MethodPropose, ProposeRequest{command}, &answer)
	var refused *fsm.Error
	if errors.As(err, &refused) {
		return replog.AppliedCommand{}, &replog.RefusedError{Cause: refused}
	}
	if err != nil {
		return replog.AppliedCommand{}, err
	}
	return replog.AppliedCommand{Index: answer.Index, Result: fsm.Result{
		Index: answer.Index, Err: answer.Err, Value: answer.Value, Repeated: answer.Repeated,
	}}, nil
}

// ReadIndex implements PeerClient.
func (p PeerLogClient) ReadIndex(ctx context.Context, leader replog.Peer, term uint64) (uint64, error) {
	var at LogIndex
	var err error
	plain := term == 0 || term == p.Directory.legacyLeaderTerm.Load()
	if !plain {
		err = p.call(ctx, leader, MethodReadIndexInTerm, LogTerm{term}, &at)
		if plain = local.IsUnknownMethod(err); plain {
			p.Directory.legacyLeaderTerm.Store(term)
		}
	}
	if plain {
		err = p.call(ctx, leader, MethodReadIndex, local.Empty{}, &at)
	}
	if local.IsPeerResponse(err) {
		err = replog.MarkRemoteError(err)
	}
	return at.Index, err
}

// AppliedIndex implements PeerClient.
func (p PeerLogClient) AppliedIndex(ctx context.Context, peer replog.Peer) (uint64, error) {
	var at LogIndex
	err := p.call(ctx, peer, MethodAppliedIndex, local.Empty{}, &at)
	return at.Index, err
}

// LogEnd asks a member where its log ends, at the address that Raft's streams use.
func (p PeerLogClient) LogEnd(ctx context.Context, peer replog.Peer) (end replog.LogEnd, err error) {
	if m, ok := p.Directory.memberByServerID(raft.ServerID(peer.ID)); ok {
		peer.Addr = m.Addr
	}
	err = p.call(ctx, peer, MethodLogEnd, local.Empty{}, &end)
	return end, err
}

// HostTerm asks a member for the Raft term of the program around it.
func (p PeerLogClient) HostTerm(ctx context.Context, peer replog.Peer) (uint64, error) {
	var at LogTerm
	err := p.call(ctx, peer, MethodHostTerm, local.Empty{}, &at)
	return at.Term, err
}

func (p PeerLogClient) call(ctx context.Context, to replog.Peer, method string, request, answer any) error {
	m, ok := p.Directory.memberByServerID(raft.ServerID(to.ID))
	if !ok {
		return fmt.Errorf("%w: no member has the ID %s", replog.ErrNotAppended, to.ID)
	}
	err := p.Node.CallPeer(ctx, transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: to.Addr}, method, request, answer)
	var wrong *transport.FingerprintError
	if errors.Is(err, transport.ErrNotMember) || errors.As(err, &wrong) {
		return fmt.Errorf("%w: %w", replog.ErrNotAppended, err) // nothing was sent
	}
	return err
}

// HandleLogCalls answers the calls of other members' PeerLogClient.
func (ms *Manager) HandleLogCalls(log replog.Log) {
	local.Handle(ms.node, MethodPropose, func(ctx context.Context, from *fsm.Member, q ProposeRequest) (ProposeResponse, error) {
		// A member vouches for its own callers, never for another member's.
		command, err := fsm.Decode(q.Command)
		if err != nil {
			return ProposeResponse{}, &fsm.Error{Code: fsm.BadRequest, Message: "the command cannot be read"}
		}
		if command.Actor.Node != from.ID {
			return ProposeResponse{}, &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("node %s proposes in the name of node %s", from.ID, command.Actor.Node)}
		}
		if err := ms.node.FencedErr(); err != nil {
			return ProposeResponse{}, replog.WrapNotAppended(err)
		}
		applied, err := log.ProposeAsLeader(ctx, q.Command)
		if err != nil {
			return ProposeResponse{}, err
		}
		result, _ := applied.Result.(fsm.Result)
		return ProposeResponse{applied.Index, result.Err, result.Value, result.Repeated}, nil
	})
	local.Handle(ms.node, MethodReadIndex, func(ctx context.Context, _ *fsm.Member, _ local.Empty) (LogIndex, error) {
		index, err := log.ReadIndex(ctx, replog.ReadRequester{})
		return LogIndex{index}, err
	})
	local.Handle(ms.node, MethodReadIndexInTerm, func(ctx context.Context, from *fsm.Member, q LogTerm) (LogIndex, error) {
		index, err := log.ReadIndex(ctx, replog.ReadRequester{ID: from.ID.String(), Term: q.Term})
		return LogIndex{index}, err
	})
	local.Handle(ms.node, MethodAppliedIndex, func(context.Context, *fsm.Member, local.Empty) (LogIndex, error) {
		return LogIndex{log.AppliedIndex()}, nil
	})
	if hosted, ok := log.(*hostlog.Log); ok {
		local.Handle(ms.node, MethodHostTerm, func(context.Context, *fsm.Member, local.Empty) (LogTerm, error) {
			return LogTerm{hosted.Term()}, nil
		})
	}
}

// RaftStreamLayer carry Raft to members by their node IDs. The addresses in Raft's configuration
// are those last committed. They lead nowhere if most members have moved since. Members of
// older versions use them, and this one shows them.
type RaftStreamLayer struct {
	*transport.RaftLayer
	Directory *directory
}

// ServerAddr implements raft.ServerAddressProvider. Dial takes this ID, and idle streams are
// kept under it.
func (RaftStreamLayer) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	return raft.ServerAddress(id), nil
}

// Dial implements raft.StreamLayer. It reaches the member that has this node ID, wherever that
// is, and checks its key: Raft counts the answers as this member's.
func (s RaftStreamLayer) Dial(id raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	m, ok := s.Directory.memberByServerID(raft.ServerID(id))
	if !ok {
		return nil, fmt.Errorf("node: raft: no member has the ID %s: %w", id, transport.ErrNotMember)
	}
	return s.DialMember(transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: local.NormaliseAddress(m.Addr)}, timeout)
}

// MemberFingerprint implements departures.
func (s RaftStreamLayer) MemberFingerprint(id raft.ServerID) (transport.Fingerprint, bool) {
	m, ok := s.Directory.memberByServerID(id)
	return transport.Fingerprint(m.Fingerprint), ok
}

// MethodLogEnd asks a member where its log ends.
const MethodLogEnd = "log.end"

// HandleLogEnd tells members where this node's log ends, even while the node has no state yet:
// a recovery of the cluster needs it.
func (ms *Manager) HandleLogEnd(log replog.Log) error {
	return ms.node.Server().Peers().Handle(MethodLogEnd, func(context.Context, transport.Fingerprint, []byte) ([]byte, error) {
		stats := log.Stats()
		return local.WireEncoder.Marshal(replog.LogEnd{Term: stats.LastTerm, Index: stats.LastIndex})
	})
}

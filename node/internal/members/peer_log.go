package members

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// This file connects the replicated log (package replog) to the other members. [PeerLogClient] makes
// the log's RPCs, such as forwarding a proposal to the leader, and [Manager.HandleLogCalls] serves
// them. [RaftStreamLayer] provides the connections for Raft's own protocol.

// MethodPropose is the RPC method that makes the leader append a command to the log. The request is
// a [ProposeRequest], and the response is a [ProposeResponse].
const MethodPropose = "log.propose"

// MethodReadIndex is the RPC method that returns the leader's read index as a [LogIndex]. Once the
// caller has applied the log up to that index, it can serve a linearisable read.
const MethodReadIndex = "log.read-index"

const (
	// MethodAppliedIndex is the RPC method that returns the index of the last entry that a member
	// has applied, as a [LogIndex].
	MethodAppliedIndex = "log.applied"

	// MethodReadIndexInTerm is like [MethodReadIndex], but the request is the caller's [LogTerm]. Before
	// a read, a majority must confirm that the leader still leads. A caller in the leader's term counts
	// towards that majority.
	MethodReadIndexInTerm = "log.read-in-term"

	// MethodHostTerm is the RPC method that returns the Raft term of a member's host program, as a
	// [LogTerm]. It is served only by embedded nodes that send their commands through the host
	// program's Raft log, instead of running a log of their own.
	MethodHostTerm = "log.host-term"
)

// A ProposeRequest carries a command that a member forwards to the leader.
type ProposeRequest struct {
	Command []byte `cbor:"1,keyasint"` // encoded by fsm.Encode
}

// A ProposeResponse is the [fsm.Result] of a forwarded command that the leader has applied.
type ProposeResponse struct {
	Index    uint64     `cbor:"1,keyasint"`           // log index of the command
	Err      *fsm.Error `cbor:"2,keyasint,omitempty"` // set if the state machine rejected the command
	Value    fsm.Value  `cbor:"3,keyasint"`           // what the command returned
	Repeated bool       `cbor:"4,keyasint,omitempty"` // not applied: the request ID already had a result
}

// A LogIndex is a request or response that consists of a log index.
type LogIndex struct {
	Index uint64 `cbor:"1,keyasint"`
}

// A LogTerm is a request or response that consists of a Raft term.
type LogTerm struct {
	Term uint64 `cbor:"1,keyasint"`
}

// A PeerLogClient sends RPCs to the logs of other members. It implements [replog.PeerClient].
// Directory resolves a member's ID to its address and the fingerprint of its node key.
type PeerLogClient struct {
	Node      *local.Node
	Directory *directory
}

// ForwardProposal sends an encoded command to the leader, and returns its result once the leader has
// applied it. If the leader responds with an [fsm.Error] instead of appending the command, as for one
// that it cannot decode, the error is a [*replog.RefusedError].
func (c PeerLogClient) ForwardProposal(ctx context.Context, leader replog.Peer,
	command []byte) (replog.AppliedCommand, error) {
	var response ProposeResponse
	err := c.call(ctx, leader, MethodPropose, ProposeRequest{command}, &response)
	var fsmErr *fsm.Error
	if errors.As(err, &fsmErr) {
		return replog.AppliedCommand{}, &replog.RefusedError{Cause: fsmErr}
	}
	if err != nil {
		return replog.AppliedCommand{}, err
	}
	if response.Err != nil {
		response.Err = local.RelayedRefusal(response.Err.Code, response.Err.Message)
	}
	return replog.AppliedCommand{
		Index: response.Index,
		Result: fsm.Result{
			Index:    response.Index,
			Err:      response.Err,
			Value:    response.Value,
			Repeated: response.Repeated,
		},
	}, nil
}

// ReadIndex requests a read index from the leader. term is this node's current Raft term, or 0 if it
// is unknown.
func (c PeerLogClient) ReadIndex(ctx context.Context, leader replog.Peer, term uint64) (uint64, error) {
	var response LogIndex
	var err error
	if term == 0 {
		err = c.call(ctx, leader, MethodReadIndex, local.Empty{}, &response)
	} else {
		err = c.call(ctx, leader, MethodReadIndexInTerm, LogTerm{term}, &response)
	}
	// The log must be able to distinguish an error of the leader from a failure to reach the leader.
	if local.IsPeerResponse(err) {
		return 0, replog.MarkRemoteError(err)
	}
	return response.Index, err
}

// AppliedIndex returns the index of the last log entry that peer has applied.
func (c PeerLogClient) AppliedIndex(ctx context.Context, peer replog.Peer) (uint64, error) {
	var response LogIndex
	err := c.call(ctx, peer, MethodAppliedIndex, local.Empty{}, &response)
	return response.Index, err
}

// LogEnd returns the term and index of the last entry in peer's log. It prefers the member's address in
// the directory to peer.Addr, which may be out of date (see [RaftStreamLayer]).
func (c PeerLogClient) LogEnd(ctx context.Context, peer replog.Peer) (end replog.LogEnd, err error) {
	if member, ok := c.Directory.memberByServerID(raft.ServerID(peer.ID)); ok {
		peer.Addr = member.Addr
	}
	err = c.call(ctx, peer, MethodLogEnd, local.Empty{}, &end)
	return end, err
}

// HostTerm returns the Raft term of peer's host program, or 0 if that program does not report one.
func (c PeerLogClient) HostTerm(ctx context.Context, peer replog.Peer) (uint64, error) {
	var response LogTerm
	err := c.call(ctx, peer, MethodHostTerm, local.Empty{}, &response)
	return response.Term, err
}

// call performs an RPC to the member with the ID peer.ID. If that member is unknown, or if the dial
// fails because of a different key, the request is not sent. The error then wraps
// [replog.ErrNotAppended], which tells the log that a proposal has had no effect.
func (c PeerLogClient) call(ctx context.Context, peer replog.Peer, method string, request, response any) error {
	member, ok := c.Directory.memberByServerID(raft.ServerID(peer.ID))
	if !ok {
		return fmt.Errorf("%w: no member has the ID %s", replog.ErrNotAppended, peer.ID)
	}
	send := c.Node.Server().Peers().Call
	if method == MethodReadIndexInTerm { // every linearisable read at a follower waits for this idempotent call
		send = c.Node.Server().Peers().CallQuick
	}
	target := transport.Peer{
		Fingerprint: transport.Fingerprint(member.Fingerprint),
		Addr:        local.NormaliseAddress(peer.Addr),
	}
	err := local.CallWith(ctx, send, target, method, request, response)
	var keyErr *transport.FingerprintError
	if errors.Is(err, transport.ErrNotMember) || errors.As(err, &keyErr) {
		return fmt.Errorf("%w: %w", replog.ErrNotAppended, err)
	}
	return err
}

// HandleLogCalls registers the handlers that serve the other members' [PeerLogClient] from log, except
// for the one that [Manager.HandleLogEnd] registers.
func (m *Manager) HandleLogCalls(log replog.Log) {
	local.Handle(m.node, MethodPropose,
		func(ctx context.Context, from *fsm.Member, request ProposeRequest) (ProposeResponse, error) {
			return m.serveProposal(ctx, log, from, request)
		})
	local.Handle(m.node, MethodReadIndex, func(ctx context.Context, _ *fsm.Member, _ local.Empty) (LogIndex, error) {
		index, err := log.ReadIndex(ctx, replog.ReadRequester{})
		return LogIndex{index}, err
	})
	local.Handle(m.node, MethodReadIndexInTerm,
		func(ctx context.Context, from *fsm.Member, request LogTerm) (LogIndex, error) {
			index, err := log.ReadIndex(ctx, replog.ReadRequester{ID: from.ID.String(), Term: request.Term})
			return LogIndex{index}, err
		})
	local.Handle(m.node, MethodAppliedIndex, func(context.Context, *fsm.Member, local.Empty) (LogIndex, error) {
		return LogIndex{log.AppliedIndex()}, nil
	})
	if hostLog, ok := log.(*hostlog.Log); ok {
		local.Handle(m.node, MethodHostTerm, func(context.Context, *fsm.Member, local.Empty) (LogTerm, error) {
			return LogTerm{hostLog.Term()}, nil
		})
	}
}

// serveProposal appends a command that another member has forwarded, and returns its result. It
// fails unless this node is the leader.
func (m *Manager) serveProposal(ctx context.Context, log replog.Log, from *fsm.Member,
	request ProposeRequest) (ProposeResponse, error) {
	command, err := fsm.Decode(request.Command)
	if err != nil {
		return ProposeResponse{}, &fsm.Error{
			Code:    fsm.BadRequest,
			Message: "malformed request: cannot decode the forwarded Raft command",
		}
	}
	// Actor.Node is the member that authenticated the requester and vouches for it. A member must
	// not be able to propose in the name of another.
	if command.Actor.Node != from.ID {
		return ProposeResponse{}, &fsm.Error{
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf("malformed request: node %s cannot propose a change on behalf of node %s",
				from.ID, command.Actor.Node),
		}
	}
	// A fenced node knows that the cluster was recovered without it. It may still lead the old Raft
	// group, but must not accept changes there.
	if err := m.node.FencedErr(); err != nil {
		return ProposeResponse{}, replog.WrapNotAppended(err)
	}

	applied, err := log.ProposeAsLeader(ctx, request.Command)
	if err != nil {
		return ProposeResponse{}, err
	}
	result, _ := applied.Result.(fsm.Result)
	if refusal := result.Err; refusal != nil {
		result.Err = &fsm.Error{Code: refusal.Code, Message: causes.JoinHint(refusal.Message, hints.ForError(refusal))}
	}
	return ProposeResponse{applied.Index, result.Err, result.Value, result.Repeated}, nil
}

// A RaftStreamLayer is a [raft.StreamLayer] that dials members by node ID instead of by address.
//
// The addresses in the Raft configuration change only by a commit. If most members have moved, those
// addresses lead nowhere, and there is no quorum to update them. They are still maintained, for display.
type RaftStreamLayer struct {
	*transport.RaftLayer
	Directory *directory
}

// ServerAddr implements [raft.ServerAddressProvider]. It returns the server's ID in place of an
// address, so that Raft passes the ID to Dial and pools its connections by ID.
func (RaftStreamLayer) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	return raft.ServerAddress(id), nil
}

// Dial connects to the member with the given node ID, at whichever of its known addresses it is
// found. It verifies the member's key, because Raft attributes the responses to that member.
func (s RaftStreamLayer) Dial(id raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	member, ok := s.Directory.memberByServerID(raft.ServerID(id))
	if !ok {
		return nil, fmt.Errorf("node: raft: no member has the ID %s: %w", id, transport.ErrNotMember)
	}
	return s.DialMember(transport.Peer{
		Fingerprint: transport.Fingerprint(member.Fingerprint),
		Addr:        local.NormaliseAddress(member.Addr),
	}, timeout)
}

// MemberFingerprint returns the fingerprint of a member's node key. Package replog uses it to
// recognise that a closed connection was the leader's.
func (s RaftStreamLayer) MemberFingerprint(id raft.ServerID) (transport.Fingerprint, bool) {
	member, ok := s.Directory.memberByServerID(id)
	return transport.Fingerprint(member.Fingerprint), ok
}

// MethodLogEnd is the RPC method that returns the term and index of the last entry in a member's
// log, as a [replog.LogEnd].
const MethodLogEnd = "log.end"

// HandleLogEnd registers the handler for [MethodLogEnd].
//
// The method is needed to recover a cluster that has lost its quorum, in which this node's state may
// still be empty. The handler is therefore not registered with [local.Handle], which requires the
// state to list the caller.
func (m *Manager) HandleLogEnd(log replog.Log) error {
	return m.node.Server().Peers().Handle(MethodLogEnd,
		func(context.Context, transport.Fingerprint, []byte) ([]byte, error) {
			stats := log.Stats()
			return local.WireEncoder.Marshal(replog.LogEnd{Term: stats.LastTerm, Index: stats.LastIndex})
		})
}

package local

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// This file contains helpers for request handlers, mostly to construct and classify errors. They
// construct two types of error, each with a code: [fsm.Error], which the state machine also uses to
// reject commands, and [api.Error], the form in which the HTTP API sends errors to its clients.

// BadRequest returns an [fsm.Error] with the code [fsm.BadRequest] and a formatted message. It is
// for a request that no node would accept, such as one with a value out of range.
func BadRequest(format string, args ...any) error {
	return &fsm.Error{Code: fsm.BadRequest, Message: fmt.Sprintf(format, args...)}
}

// WrongState returns an [fsm.Error] with the code [fsm.WrongState] and a formatted message.
func WrongState(format string, args ...any) error {
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(format, args...)}
}

// NotFound returns an [fsm.Error] with the code [fsm.NotFound] and a formatted message.
func NotFound(format string, args ...any) error {
	return &fsm.Error{Code: fsm.NotFound, Message: fmt.Sprintf(format, args...)}
}

// Malformed returns an [api.Error] with the code [api.CodeBadRequest] and a formatted message. It
// is for an API request whose body or parameters are invalid.
func Malformed(format string, args ...any) error {
	return &api.Error{Code: api.CodeBadRequest, Message: fmt.Sprintf(format, args...)}
}

// IsPeerResponse reports whether err, the error of an RPC such as [Node.CallMember], was sent by
// the other node. It is false if the call failed without a response, as on a timeout.
func IsPeerResponse(err error) bool {
	var fsmErr *fsm.Error
	var peerErr *PeerError
	return errors.As(err, &fsmErr) || errors.As(err, &peerErr)
}

// IsKnownNotAppended reports whether err, an error from [Node.Propose], proves that the command has not
// taken effect and never will: it either did not reach the log or was rejected by the state machine.
func IsKnownNotAppended(err error) bool {
	var fsmErr *fsm.Error
	if errors.Is(err, replog.ErrOutcomeUnknown) {
		return false // takes precedence, because a retried proposal can also match the errors below
	}
	return errors.As(err, &fsmErr) ||
		errors.Is(err, replog.ErrNotAppended) ||
		errors.Is(err, ErrNoCluster) ||
		errors.Is(err, replog.ErrHostRestored)
}

// WithProposeTimeout returns a cancellable copy of ctx. If ctx has no deadline, the copy expires
// after [ProposeTimeout].
func WithProposeTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, ProposeTimeout)
}

// NoResponseError returns an [api.Error] for an RPC to member id that failed with err and got no
// response. The error names the member, and has a hint on what to do.
//
// hasSideEffects specifies whether the RPC requested a change. If so, the member may have made the change, so
// the error is a timeout that warns of this. The exception is a refused connection, which delivered no request.
func NoResponseError(view *fsm.View, id dkek.NodeID, hasSideEffects bool, err error) error {
	name := MemberName(view, id)
	apiErr := &api.Error{
		Code:    api.CodeUnavailable,
		Node:    name,
		Message: "does not respond: " + err.Error(),
		Hint:    "start the node, or run systemctl status keycustodian on its machine to see why it is unreachable",
	}

	// Each of these hints is more specific than those before it, and overrides them.
	if IsEmbedded() {
		apiErr.Hint = "start the node's host program, or check on its machine why it is unreachable"
	}
	if errors.As(err, new(*transport.FingerprintError)) {
		// The address is served with a different node key. A member that has lost its data directory
		// generates a new key when it starts, and must then rejoin the cluster.
		apiErr.Hint = hints.For(cause.OtherNodeAtAddress, name)
	}
	if replacement := ReplacementName(view, id); replacement != "" {
		apiErr.Hint = hints.For(cause.NodeReplaced, replacement, name)
	}
	if hasSideEffects && !errors.Is(err, syscall.ECONNREFUSED) {
		apiErr.Code = api.CodeTimeout
		apiErr.Hint = hints.For(cause.DeviceChangeUnknown, name)
	}
	return apiErr
}

// IsEmbedded reports whether the running binary is a host program and not nodectl, the standalone
// server. Hints that mention nodectl's service, log or socket do not apply to a host program. If
// the binary has no build information, IsEmbedded returns false.
func IsEmbedded() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && !strings.HasPrefix(info.Path, "github.com/keycustodian/keycustodian/cmd/nodectl")
}

// CeremonyNotFound returns the [NotFound] error for a ceremony that does not exist.
func CeremonyNotFound(id fsm.CeremonyID) error { return NotFound("there is no ceremony %v", id) }

// ResolvePageLimit validates the page size that a list request specifies, and returns the size to
// use. A limit of 0 selects [api.DefaultPage].
func ResolvePageLimit(limit int) (int, error) {
	switch {
	case limit == 0:
		return api.DefaultPage, nil
	case limit < 0 || limit > api.MaxPage:
		return 0, BadRequest("invalid limit %d: must be between 1 and %d", limit, api.MaxPage)
	}
	return limit, nil
}

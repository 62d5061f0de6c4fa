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
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// BadRequest refuses what no node would accept.
func BadRequest(format string, args ...any) error {
	return &fsm.Error{Code: fsm.BadRequest, Message: fmt.Sprintf(format, args...)}
}

// NotFound returns an [fsm.Error] with the code NotFound.
func NotFound(format string, args ...any) error {
	return &fsm.Error{Code: fsm.NotFound, Message: fmt.Sprintf(format, args...)}
}

// Malformed refuses what cannot be understood.
func Malformed(format string, args ...any) error {
	return &api.Error{Code: api.CodeBadRequest, Message: fmt.Sprintf(format, args...)}
}

// IsPeerResponse reports whether an error was sent by the other node.
func IsPeerResponse(err error) bool {
	var refused *fsm.Error
	var said *PeerError
	return errors.As(err, &refused) || errors.As(err, &said)
}

// IsKnownNotAppended tells whether a proposal certainly left nothing in the log.
func IsKnownNotAppended(err error) bool {
	var refused *fsm.Error
	if errors.Is(err, replog.ErrOutcomeUnknown) {
		return false
	}
	return errors.As(err, &refused) || errors.Is(err, replog.ErrNotAppended) || errors.Is(err, ErrNoCluster) || errors.Is(err, replog.ErrHostRestored)
}

// WithProposeTimeout gives a proposal a deadline where its caller set none.
func WithProposeTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, ProposeTimeout)
}

// NoResponseError names the member that did not answer. acts says that the member was asked to do
// something: it may have done it, unless the connection was refused.
func NoResponseError(view *fsm.View, id dkek.NodeID, acts bool, err error) error {
	name := MemberName(view, id)
	said := &api.Error{
		Code: api.CodeUnavailable, Node: name, Message: "does not answer: " + err.Error(),
		Hint: "start it, or see why it cannot be reached: systemctl status keycustodian on its machine",
	}
	if IsEmbedded() {
		said.Hint = "start the program that it runs in, or see on its machine why it cannot be reached"
	}
	if errors.As(err, new(*transport.FingerprintError)) {
		said.Hint = "a node with another key answers at its address; " + hints.Emptied(name, "nodectl --addr unix:SOCKET ") +
			"; for other causes see nodectl cluster diagnose"
	}
	if by := ReplacementName(view, id); by != "" {
		said.Hint = "it was replaced by " + by + ": nodectl cluster remove " + name
	}
	if acts && !errors.Is(err, syscall.ECONNREFUSED) {
		said.Code, said.Hint = api.CodeTimeout, "it may have been done: look with nodectl device info --node "+name
	}
	return said
}

// IsEmbedded reports whether this node runs inside another program than nodectl, which has another
// service, log and socket than the documentation describes.
func IsEmbedded() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && !strings.HasPrefix(info.Path, "github.com/keycustodian/keycustodian/cmd/nodectl")
}

// CeremonyNotFound returns the error for a ceremony that does not exist.
func CeremonyNotFound(id fsm.CeremonyID) error { return NotFound("no ceremony %v", id) }

// ResolvePageLimit checks the length that a caller wants for a page, and replaces 0 by the default.
func ResolvePageLimit(limit int) (int, error) {
	switch {
	case limit == 0:
		return api.DefaultPage, nil
	case limit < 0 || limit > api.MaxPage:
		return 0, BadRequest("limit %d: want 1 to %d", limit, api.MaxPage)
	}
	return limit, nil
}

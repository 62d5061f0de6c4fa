package httpapi

import (
	"context"
	"encoding/json"
	"errors"
	"math"
	"net/http"
	"strconv"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// An errorMapping assigns an API error code and a cause to the errors that wrap a sentinel error.
type errorMapping struct {
	sentinel error
	code     api.Code
	kind     cause.Kind // empty if no advice suits the error
}

// errorMappings returns the mappings in order of priority. An error can wrap several sentinels, and the
// first match is used. An unknown outcome comes first, so that it takes precedence over its cause.
func errorMappings() []errorMapping {
	return []errorMapping{
		{replog.ErrOutcomeUnknown, api.CodeTimeout, cause.MayBeCommitted},
		{local.ErrSinkMissing, api.CodeUnavailable, cause.SinkMissing},
		{local.ErrAuditSink, api.CodeUnavailable, cause.SinkFails},
		{local.ErrFenced, api.CodeUnavailable, cause.Fenced},
		{local.ErrHeld, api.CodeUnavailable, cause.NodeHeld},
		{local.ErrStarting, api.CodeSealed, cause.NotReady},
		{local.ErrSealed, api.CodeSealed, cause.Sealed},
		{local.ErrNoCluster, api.CodeWrongState, cause.NoCluster},
		{local.ErrHasCluster, api.CodeExists, cause.HasCluster},
		{replog.ErrInitialised, api.CodeExists, cause.HasCluster},
		{local.ErrStale, api.CodeStale, cause.StateTooOld},
		{local.ErrBackupTooOld, api.CodeWrongState, cause.HostBackupTooOld},
		{replog.ErrHostRestored, api.CodeWrongState, cause.HostRestored},
		{local.ErrCatchingUp, api.CodeNoQuorum, cause.NotReady},
		{device.ErrNotReported, api.CodeNoQuorum, cause.DeviceNotReported},
		{local.ErrRebuilding, api.CodeUnavailable, cause.RebuildUnfinished},
		{local.ErrDKEKNotImported, api.CodeNoDKEK, cause.RebuildUnfinished},
		{local.ErrNoDKEK, api.CodeNoDKEK, cause.NoDKEK},
		{local.ErrUnchanged, api.CodeUnchanged, cause.Unchanged},
		{local.ErrTooFewShares, api.CodeWrongState, cause.SharesUnreadable},
		{device.ErrRekey, api.CodeUnavailable, cause.RekeyInProgress},
		{device.ErrDeviceBlank, api.CodeNoDKEK, cause.DeviceBlank},
		{device.ErrForeignDKEK, api.CodeNoDKEK, cause.ForeignDKEK},
		{local.ErrNotHere, api.CodeUnavailable, cause.NoDeviceForKey},
		{local.ErrForbidden, api.CodeForbidden, cause.Forbidden},
		{replog.ErrRemoved, api.CodeUnavailable, cause.NodeRemoved},
		{replog.ErrClosed, api.CodeUnavailable, cause.NodeStopped},
		{hostlog.ErrNotAttached, api.CodeNoQuorum, cause.HostNotAttached},
		{replog.ErrNoLeader, api.CodeNoQuorum, cause.NoQuorum},
		{replog.ErrMmapUnsupported, api.CodeUnsupported, cause.MmapUnsupported},
		{replog.ErrDisk, api.CodeNoQuorum, cause.DiskFull},
		{device.ErrSlotReservation, api.CodeNoQuorum, cause.DiskFull},
		{replog.ErrNotLeader, api.CodeNoQuorum, cause.LeaderChanged},
		{replog.ErrNotAppended, api.CodeNoQuorum, cause.NotAppended},
		{replog.ErrTooLarge, api.CodeTooLarge, cause.RequestTooLarge},
		{device.ErrSOPINRejected, api.CodeWrongPIN, cause.SOPINNeeded},
		{device.ErrSOPINLastTry, api.CodePINBlocked, cause.SOPINLastTry},
		{device.ErrPINRejected, api.CodeWrongPIN, cause.PINRejected},
		{device.ErrPINLastTry, api.CodePINBlocked, cause.PINBlocked},
		{device.ErrPINDerived, api.CodeNotAllowed, cause.PINDerived},
		{device.ErrNoSOPIN, api.CodeWrongState, cause.NoSOPIN},
		{device.ErrNoPIN, api.CodeSealed, cause.NoPIN},
		{hsm.ErrDefaultPIN, api.CodeNotAllowed, cause.DefaultPIN},
		{hsm.ErrPINBlocked, api.CodePINBlocked, cause.PINBlocked},
		{hsm.ErrDecryption, api.CodeDecryption, cause.CiphertextRejected},
		{hsm.ErrUnsupported, api.CodeUnsupported, cause.DeviceUnsupported},
		{hsm.ErrBadInput, api.CodeBadRequest, ""},
		{hsm.ErrTooLarge, api.CodeTooLarge, cause.InputTooLarge},
		{hsm.ErrBadPINFormat, api.CodeBadRequest, ""},
		{hsm.ErrSharesMissing, api.CodeNoDKEK, cause.DeviceBlank},
		{hsm.ErrNotInitialised, api.CodeNoDKEK, cause.DeviceBlank},
		{hsm.ErrNotLoggedIn, api.CodeSealed, cause.NoPIN},
		{context.DeadlineExceeded, api.CodeTimeout, cause.DeadlineExceeded},
		{context.Canceled, api.CodeUnavailable, cause.Cancelled},
	}
}

// ToAPIError converts a non-nil error to the form in which the API reports it. An unrecognised error
// gets the code [api.CodeInternal]. The result is a new value, which the caller may modify.
func (s *Server) ToAPIError(err error) *api.Error {
	apiErr := s.classifyError(err)
	// The error's own advice is the most specific, unless the caller must first find out whether the change was made.
	if hints.Has(err) && !errors.Is(err, replog.ErrOutcomeUnknown) {
		apiErr.Hint = hints.ForError(err)
	}

	// Identify the device, the share holder and the node that the error concerns.
	var deviceErr *hsm.Error
	if errors.As(err, &deviceErr) {
		apiErr.Device = deviceErr.Device
	}
	var shareErr *dkek.ShareError
	if errors.As(err, &shareErr) {
		apiErr.Holder = local.MemberName(s.node.View(), shareErr.Holder)
	}
	if apiErr.Node == "" {
		apiErr.Node = s.node.Name()
	}
	apiErr.Message = api.Plain(apiErr.Message)

	// The cause lets programs distinguish between errors that have the same code.
	switch kind := cause.Of(err); {
	case errors.Is(err, local.ErrRebuilding) || errors.Is(err, local.ErrDKEKNotImported):
		apiErr.Cause = api.CauseRebuilding
	case errors.Is(err, local.ErrFenced):
		apiErr.Cause = api.CauseFenced
	case errors.Is(err, local.ErrSinkMissing):
		apiErr.Cause = api.CauseSinkMissing
	case errors.As(err, new(members.LastCopyError)):
		apiErr.Cause = api.CauseLastCopy
	case errors.As(err, new(*local.PeerError)):
		// This node checks its own state before it calls a peer, so a peer's ErrNoDKEK does not show that the
		// cluster has no DKEK.
	case errors.Is(err, local.ErrNoDKEK) && !errors.As(err, new(local.DKEKBeingCreatedError)):
		apiErr.Cause = api.CauseDKEKNotCreated
	case errors.Is(err, local.ErrStarting) || kind == cause.CatchingUp:
		apiErr.Cause = api.CauseStarting
	case kind == cause.RuleUnavailable || kind == cause.CaseConflict:
		apiErr.Cause = api.CauseKeyForbids
	}
	return apiErr
}

// classifyError returns a new API error with the code, message and hint for err.
func (s *Server) classifyError(err error) *api.Error {
	apiErr := &api.Error{Code: api.CodeInternal, Message: err.Error(), Hint: hints.Default(api.CodeInternal)}
	if wrapped, ok := errors.AsType[*api.Error](err); ok {
		*apiErr = *wrapped
		return apiErr
	}

	stateErr, isStateErr := errors.AsType[*fsm.Error](err)
	peerErr, isPeerErr := errors.AsType[*local.PeerError](err)
	abortErr, isAbortErr := errors.AsType[*approval.AbortError](err)
	pinErr, isPINErr := errors.AsType[*hsm.PINError](err)
	// A PeerError comes from another node. If its code denotes a sentinel error, it wraps that sentinel, which
	// errorMappings can match. Any other code that is also an API error code can be passed on to the client.
	peerSentAPICode := isPeerErr && peerErr.Sentinel == nil && api.Code(peerErr.Code).Known()
	// A change that may have been committed must not be reported as refused.
	outcomeUnknown := errors.Is(err, replog.ErrOutcomeUnknown)

	switch {
	case isStateErr && !outcomeUnknown:
		apiErr.Code, apiErr.Message, apiErr.Hint = api.Code(stateErr.Code), stateErr.Message, ""
		apiErr.Cause = causes.FromRefusal(apiErr.Code, stateErr.Message)
		if fsm.IsClientNotListed(stateErr) {
			apiErr.Hint = hints.For(cause.ClientNotListed)
		}
	case peerSentAPICode && !errors.Is(err, local.ErrNotHere):
		// ErrNotHere means that no node with the key could serve the request. It wraps the errors of several
		// nodes, so the code of one of them would mislead.
		apiErr.Code, apiErr.Message, apiErr.Hint = api.Code(peerErr.Code), peerErr.Message, ""
	case isPeerErr && peerErr.Code == transport.CodeNotMember && !outcomeUnknown:
		apiErr.Code, apiErr.Hint = api.CodeUnavailable,
			"this node was removed, or the node that it contacted is out of date: try again, or use another node"
	case isAbortErr: // a step of a ceremony has failed permanently
		apiErr.Code, apiErr.Message, apiErr.Hint = api.CodeWrongState, abortErr.Detail, ""
	case isPINErr && !errors.Is(err, hsm.ErrPINBlocked):
		apiErr.Code, apiErr.Hint = api.CodeWrongPIN, hints.Default(api.CodeWrongPIN)
		if pinErr.Left >= 0 { // negative if unknown
			apiErr.TriesLeft = &pinErr.Left
		}
	default:
		s.applyErrorMapping(apiErr, err)
	}
	return apiErr
}

// applyErrorMapping sets the code and the hint of apiErr from the first of the [errorMappings] that
// matches err. It then adapts the hint to the node's situation, and adds the leader's address if err has
// it.
func (s *Server) applyErrorMapping(apiErr *api.Error, err error) {
	kind := cause.Internal
	for _, m := range errorMappings() {
		if errors.Is(err, m.sentinel) {
			apiErr.Code, kind = m.code, m.kind
			break
		}
	}
	apiErr.Hint, apiErr.NoCluster = hints.For(kind), kind == cause.NoCluster
	if kind == cause.Internal && device.IsDeviceError(err) {
		apiErr.Code, apiErr.Hint = api.CodeDevice, hints.For(cause.NodeDeviceFailed, s.node.Name())
	}

	// Most of these hints concern an embedded node, which uses the Raft log of its host program.
	if errors.As(err, new(*hostlog.ResultError)) { // the host's state machine did not pass on the command's result
		kind = cause.HostDropsResult
		apiErr.Hint = hints.For(kind)
	}
	// The host's log may already record a cluster that this node has not joined. Do not suggest creating another.
	if _, exists := s.node.HostCluster(); exists && apiErr.NoCluster {
		apiErr.Hint = hints.For(cause.HostHasCluster)
	}
	var hostLeaderErr *hostlog.HostLeaderError // the instance that leads the host's log has no working node
	isStale := apiErr.Code == api.CodeStale
	needsQuorum := isStale || kind == cause.NoQuorum
	hostRestored := errors.Is(err, replog.ErrHostRestored) // the host program was restored from its own backup
	blockedByRestore := hostRestored && (isStale || apiErr.Code == api.CodeWrongState)
	switch {
	case (isStale || apiErr.Code == api.CodeNoQuorum) && errors.As(err, &hostLeaderErr):
		apiErr.Hint = hostLeaderHint(hostLeaderErr)
	case blockedByRestore && s.node.IsHostBackupTooOld():
		apiErr.Hint = hints.For(cause.HostRestoredTooFar)
	case isStale && hostRestored:
		apiErr.Hint = hints.For(cause.HostRestoredStale)
	case kind == cause.NoQuorum && s.node.IsCatchingUp():
		apiErr.Hint = hints.For(cause.CatchingUp)
	case needsQuorum && s.node.DiskErr() != nil:
		apiErr.Hint = hints.For(cause.DiskFull)
	case needsQuorum && s.node.View().Count(fsm.TableMembers) == 1:
		apiErr.Hint = hints.For(cause.SoleMemberNoQuorum)
	}

	var notLeaderErr *replog.NotLeaderError
	if errors.As(err, &notLeaderErr) {
		apiErr.Leader = notLeaderErr.Leader.Addr
	}
}

// TranslateAndLogError is like [Server.ToAPIError], but also logs err if its code is [api.CodeInternal].
func (s *Server) TranslateAndLogError(err error) *api.Error {
	apiErr := s.ToAPIError(err)
	if apiErr.Code == api.CodeInternal {
		s.node.Logger().Error("api: a request failed", "reason", err)
	}
	return apiErr
}

// writeError writes err as a JSON error response and returns its code.
func (s *Server) writeError(w http.ResponseWriter, err error) api.Code {
	apiErr := s.TranslateAndLogError(err)
	content, err := json.Marshal(apiErr)
	if err != nil {
		content = []byte(`{"code":"internal","message":"internal error: cannot encode the error response"}`)
	}
	s.setNodeHeaders(w, s.stateAge(false /* fresh */))
	w.Header().Set("Content-Type", api.TypeJSON)
	if apiErr.RetryAfterSeconds > 0 {
		w.Header().Set("Retry-After", strconv.FormatFloat(math.Ceil(apiErr.RetryAfterSeconds), 'f', 0, 64))
	}
	w.WriteHeader(apiErr.Code.Status())
	w.Write(append(content, '\n')) // a failure means that the client has disconnected
	return apiErr.Code
}

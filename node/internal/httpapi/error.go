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

// An errorMapping assigns an API error code and a hint to the errors that wrap a sentinel error.
type errorMapping struct {
	sentinel error
	code     api.Code
	hint     string
}

const (
	hintProvision   = "to load the DKEK into the device, run nodectl device replace --node NODE --reason TEXT"
	hintDisk        = "nothing was changed: free disk space on that node, which then resumes by itself"
	hintPIN         = "run nodectl device enter pin on that node, then try again"
	hintHostProgram = "fix the program that embeds this node and restart it: see Replica in the Go package node"
	hintEmptyFolder = "to join another cluster, start the node with an empty data directory" + hints.KeepDataDir
)

// errorMappings returns the mappings in order of priority. An error can wrap several sentinels, and the
// first match is used. An unknown outcome comes first, so that it takes precedence over its cause.
func errorMappings() []errorMapping {
	return []errorMapping{
		{replog.ErrOutcomeUnknown, api.CodeTimeout,
			"retry with the same " + api.HeaderRequest + " header, so that the change is applied only once"},
		{local.ErrSinkMissing, api.CodeUnavailable, hints.For(cause.SinkMissing)},
		{local.ErrAuditSink, api.CodeUnavailable, "repair that node's audit sink; the node then resumes by itself"},
		{local.ErrFenced, api.CodeUnavailable, "use the nodes of the recovered cluster; " + hints.SecondCluster},
		{local.ErrHeld, api.CodeUnavailable, "use another node, or run nodectl cluster restore if none has a quorum"},
		{local.ErrStarting, api.CodeSealed, "try again in a moment"},
		{local.ErrSealed, api.CodeSealed, hints.Default(api.CodeSealed)},
		{local.ErrNoCluster, api.CodeWrongState, "to create a cluster, see nodectl cluster setup --help; " +
			"to add this node to one, " + hints.For(cause.NotJoined)},
		{local.ErrHasCluster, api.CodeExists, hintEmptyFolder},
		{replog.ErrInitialised, api.CodeExists, hintEmptyFolder},
		{local.ErrStale, api.CodeStale, "bring the other nodes back, then try again"},
		{local.ErrBackupTooOld, api.CodeWrongState, hints.For(cause.HostBackupTooOld)},
		{replog.ErrHostRestored, api.CodeWrongState,
			"the operators must run nodectl cluster restore; existing keys can be used in the meantime"},
		{local.ErrCatchingUp, api.CodeNoQuorum, "try again in a moment"},
		{device.ErrNotReported, api.CodeNoQuorum, "nothing was changed: try again in a moment"},
		{local.ErrRebuilding, api.CodeUnavailable, hints.For(cause.RebuildUnfinished)},
		{local.ErrDKEKNotImported, api.CodeNoDKEK, hints.For(cause.RebuildUnfinished)},
		{local.ErrNoDKEK, api.CodeNoDKEK, hints.Default(api.CodeNoDKEK)},
		{local.ErrUnchanged, api.CodeUnchanged, hints.Default(api.CodeUnchanged)},
		{local.ErrTooFewShares, api.CodeWrongState,
			"run nodectl dkek status to see which nodes have no readable share, and why"},
		{device.ErrRekey, api.CodeUnavailable,
			"nothing was changed: try again when the devices have the new DKEK; see nodectl dkek status for progress"},
		{device.ErrDeviceBlank, api.CodeNoDKEK, hintProvision},
		{device.ErrForeignDKEK, api.CodeNoDKEK,
			"use the device that belongs to this node. If nothing on the connected device is needed, you can instead " +
				"erase and provision it with nodectl device replace --node NODE --reason TEXT"},
		{local.ErrNotHere, api.CodeUnavailable,
			"no node that responds has a device that can use the key: see nodectl cluster status"},
		{local.ErrForbidden, api.CodeForbidden, hints.Default(api.CodeForbidden)},
		{replog.ErrRemoved, api.CodeUnavailable, "connect to a current member of the cluster"},
		{replog.ErrClosed, api.CodeUnavailable, "try again when a node is running"},
		{hostlog.ErrNotAttached, api.CodeNoQuorum,
			"fix the program that embeds this node: it must call Replica.Attach after opening its log"},
		{replog.ErrNoLeader, api.CodeNoQuorum, hints.Default(api.CodeNoQuorum)},
		{replog.ErrMmapUnsupported, api.CodeUnsupported,
			"stop the node, move its data directory to a local disk (ext4, xfs), update the dir setting, and restart"},
		{replog.ErrDisk, api.CodeNoQuorum, hintDisk},
		{device.ErrSlotReservation, api.CodeNoQuorum, hintDisk},
		{replog.ErrNotLeader, api.CodeNoQuorum, "the leader has changed: try again"},
		{replog.ErrNotAppended, api.CodeNoQuorum, "nothing was changed: try again"},
		{replog.ErrTooLarge, api.CodeTooLarge, hints.Default(api.CodeTooLarge)},
		{device.ErrSOPINRejected, api.CodeWrongPIN, "run nodectl device enter so-pin on that node"},
		{device.ErrSOPINLastTry, api.CodePINBlocked,
			"connect another device, then run nodectl device replace --node NODE --reason TEXT"},
		{device.ErrPINRejected, api.CodeWrongPIN,
			"enter the correct PIN, or reset it with the SO-PIN: run nodectl device pin unblock on that node"},
		{device.ErrPINLastTry, api.CodePINBlocked, hints.Default(api.CodePINBlocked)},
		{device.ErrPINDerived, api.CodeNotAllowed,
			"to reset the device to its derived PIN, run nodectl device pin unblock without a PIN source. " +
				"To use your own PIN, save it in a file and add pin-source=file:PATH to the device's URI. " +
				"Then restart the node and run nodectl device pin unblock"},
		{device.ErrNoSOPIN, api.CodeWrongState, "run nodectl device enter so-pin on that node, then try again"},
		{device.ErrNoPIN, api.CodeSealed, hintPIN},
		{hsm.ErrDefaultPIN, api.CodeNotAllowed,
			"choose another PIN. If the device still has the default, stop the node, run nodectl device pin change " +
				"--device URI (add --so for the SO-PIN), update the node's PIN sources, and start the node"},
		{hsm.ErrPINBlocked, api.CodePINBlocked, hints.Default(api.CodePINBlocked)},
		{hsm.ErrDecryption, api.CodeDecryption,
			"the ciphertext was changed, or belongs to another key or additional data, " +
				"or to a version that is not enabled or must be specified (NAME@2)"},
		{hsm.ErrUnsupported, api.CodeUnsupported, "run nodectl device info --node NODE to see what a device supports"},
		{hsm.ErrBadInput, api.CodeBadRequest, ""},
		{hsm.ErrTooLarge, api.CodeTooLarge,
			"for sign or mac, pass a hash of the data. For encrypt, pass a random data key and encrypt the " +
				"data locally with that key. For an HMAC, choose a hash that is as long as the key"},
		{hsm.ErrBadPINFormat, api.CodeBadRequest, ""},
		{hsm.ErrSharesMissing, api.CodeNoDKEK, hintProvision},
		{hsm.ErrNotInitialised, api.CodeNoDKEK, hintProvision},
		{hsm.ErrNotLoggedIn, api.CodeSealed, hintPIN},
		{context.DeadlineExceeded, api.CodeTimeout,
			"check whether the request took effect; to retry a change, use the same " + api.HeaderRequest + " header"},
		{context.Canceled, api.CodeUnavailable, "the node is stopping or the request was cancelled: try again"},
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
	switch {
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
	case apiErr.Cause == "":
		apiErr.Cause = causes.FromError(err)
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
			apiErr.Hint = hintClientNotListed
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
	for _, m := range errorMappings() {
		if errors.Is(err, m.sentinel) {
			apiErr.Code, apiErr.Hint = m.code, m.hint
			apiErr.NoCluster = m.sentinel == local.ErrNoCluster
			break
		}
	}
	if apiErr.Code == api.CodeInternal && device.IsDeviceError(err) {
		apiErr.Code, apiErr.Hint = api.CodeDevice, "check the device with nodectl device info --node "+s.node.Name()
	}

	// Most of these hints concern an embedded node, which uses the Raft log of its host program.
	if errors.As(err, new(*hostlog.ResultError)) { // the host's state machine did not pass on the command's result
		apiErr.Hint = hintHostProgram
	}
	// The host's log may already record a cluster that this node has not joined. Do not suggest creating another.
	if _, exists := s.node.HostCluster(); exists && apiErr.NoCluster {
		apiErr.Hint = "if the cluster still has working nodes, add this one: " + hints.For(cause.NotJoined)
	}
	var hostLeaderErr *hostlog.HostLeaderError // the instance that leads the host's log has no working node
	isStale := apiErr.Code == api.CodeStale
	needsQuorum := isStale || apiErr.Hint == hints.Default(api.CodeNoQuorum)
	hostRestored := errors.Is(err, replog.ErrHostRestored) // the host program was restored from its own backup
	blockedByRestore := hostRestored && (isStale || apiErr.Code == api.CodeWrongState)
	switch {
	case (isStale || apiErr.Code == api.CodeNoQuorum) && errors.As(err, &hostLeaderErr):
		apiErr.Hint = hostLeaderHint(hostLeaderErr)
	case blockedByRestore && s.node.IsHostBackupTooOld():
		apiErr.Hint = "the host program's backup predates this cluster: " + hints.For(cause.HostBackupTooOld)
	case isStale && hostRestored:
		apiErr.Hint = "the operators must run nodectl cluster restore"
	case apiErr.Hint == hints.Default(api.CodeNoQuorum) && s.node.IsCatchingUp():
		apiErr.Hint = "this node is starting or catching up: " +
			"wait with nodectl cluster status --wait and try again, or use another node"
	case needsQuorum && s.node.DiskErr() != nil:
		apiErr.Hint = hintDisk
	case needsQuorum && s.node.View().Count(fsm.TableMembers) == 1:
		apiErr.Hint = "try again in a moment; if that fails, see the log of this node, which is the only member"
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

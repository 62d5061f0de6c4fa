package httpapi

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/orders"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// registerPeerHandlers registers the RPCs with which other members query this node's status and device,
// and forward operators' commands to it.
func (s *Server) registerPeerHandlers() {
	// "node.word" is the RPC for the status report. It is also served to members that this node's state does not
	// contain yet, because a node that cannot catch up must be able to report why.
	local.HandleAnyPeer(s.node, "node.word",
		func(context.Context, dkek.Fingerprint, struct{}) (local.StatusReport, error) {
			report := s.statusReport()
			if !s.maySendCauses() {
				report.ProblemCause = ""
			}
			return report, nil
		})
	handleForwarded(s, MethodDevice, s.detailsForMember)
	handleForwarded(s, orders.Method, s.orders.Execute)
	local.Handle(s.node, MethodLoad, s.handleLoad)
}

// handleForwarded registers an RPC that another member calls on behalf of an API request. An error is
// returned to that member with its API error code.
func handleForwarded[Q, A any](s *Server, method string, handle func(ctx context.Context, q Q) (A, error)) {
	local.Handle(s.node, method, func(ctx context.Context, _ *fsm.Member, q Q) (A, error) {
		response, err := handle(ctx, q)
		if err == nil {
			return response, nil
		}
		apiErr := s.ToAPIError(err)
		message := apiErr.Message
		// A PeerError has no field for a hint. The calling member derives the default hint from the code, so any
		// other hint must be sent in the message.
		if apiErr.Hint != "" && apiErr.Hint != hints.Default(apiErr.Code) {
			message += ": " + apiErr.Hint
		}
		return response, &local.PeerError{Code: string(apiErr.Code), Message: message}
	})
}

// statusReport returns the status that this node reports to other members.
func (s *Server) statusReport() local.StatusReport {
	n, health := s.node, s.Health()
	report := local.StatusReport{
		LogUnwritable: n.DiskErr() != nil, State: health.State, Problem: health.Missing, BuildVersion: buildVersion(),
		APIAddress: n.APIAddress(), ClockMillis: n.Now().UnixMilli(), MaxCommandVersion: n.MaxCommandVersion()}

	// The report carries only one problem, the first of these that applies:
	//
	//  1. The progress of a snapshot transfer, unless the node is sealed or cannot write its log.
	//  2. The reason why the node is not ready (health.Missing).
	//  3. A shortage of disk space, if the node's state is open.
	//  4. A slow disk, if the node's state is open.
	if err := s.lifecycle.SpaceErr(); err != nil && report.State == api.StateOpen && report.Problem == "" {
		report.Problem, report.ProblemCause = api.Plain(err.Error()), local.ProblemDisk
	}
	if took, slow := n.SlowWriteTime(); slow && report.State == api.StateOpen && report.Problem == "" {
		report.Problem = fmt.Sprintf("%sto its slow disk: each of the latest writes took at least %v, "+
			"which delays changes and elections. Check the disk's load, or replace the disk",
			phrase.WriteErrorPrefix, took.Round(100*time.Millisecond))
		report.ProblemCause = local.ProblemDisk
	}
	progress := s.snapshotProgress(n.ID())
	if progress != "" && report.State != api.StateSealed && !report.LogUnwritable {
		report.Problem, report.ProblemCause = progress, local.ProblemSnapshot
	}
	if m, err := n.Membership(); err == nil {
		report.AppliedIndex = m.Log.AppliedIndex()
	}

	// The device and the ceremonies exist only once the node is unsealed, that is, can decrypt its files.
	if n.SealedErr() == nil {
		view := n.View()
		report.BlockedCeremonies = s.blockedCeremonies()
		report.RefusedVersions = s.device.Reconciler().RefusedVersions()
		report.ScheduledRemovals = s.parts.Members.ScheduledRemovals()
		report.Availability = new(s.ownAvailability(view))
		// The former share is this node's share of the DKEK that a rekey replaced.
		report.FormerShareMissing = s.ceremonies.IsFormerShareMissing(view)
		report.NoQuorum = !n.HasQuorum()
		report.AuditSinkFailing = n.AuditErr() != nil
		// To restore, here, is to load into the device the key versions that it should hold.
		if p := s.device.RestoreProgress(); !p.At.IsZero() {
			report.RestoreProgress = &local.RestoreProgress{
				Total: p.Total, Done: p.Done, Failed: p.Failed, Unable: p.Unable, Full: !p.Room}
		}
	}
	return report
}

// blockedCeremonies lists the ceremonies in which this node cannot perform its step, with the reasons.
func (s *Server) blockedCeremonies() (list []local.BlockedCeremony) {
	for id, err := range s.ceremonies.StepErrors() {
		apiErr := s.ToAPIError(device.RedactPINPath(err))
		if errors.As(err, new(*ceremony.ScratchError)) && device.IsDeviceError(err) {
			// The default hint would lead to the node's own device, which is healthy.
			apiErr.Hint = hints.For(cause.SpareFailed, s.node.Name())
		}
		reason := api.Plain(apiErr.Message)
		if apiErr.Hint != "" {
			reason += ": " + apiErr.Hint
		}
		list = append(list,
			local.BlockedCeremony{Ceremony: id, Reason: text.Truncate(api.OneLine(reason), fsm.MaxReasonLen)})
	}
	return list
}

// buildVersion returns the version of the program's main module, or "unknown".
var buildVersion = sync.OnceValue(func() string {
	if info, ok := debug.ReadBuildInfo(); ok && info.Main.Version != "" {
		return info.Main.Version
	}
	return "unknown"
})

// refusedVersions returns the key versions that this node's device refuses to load, or nil if the node is sealed.
func (s *Server) refusedVersions() []fsm.VersionRef {
	if s.node.SealedErr() != nil {
		return nil
	}
	return s.device.Reconciler().RefusedVersions()
}

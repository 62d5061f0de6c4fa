package httpapi

import (
	"context"
	"runtime/debug"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/orders"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// listenToMembers answers other members' calls for reports, devices and operators' orders.
func (s *Server) listenToMembers() {
	// This also answers members that this node's state does not have yet: a node that cannot
	// catch up must be able to say why.
	local.HandleAnyPeer(s.node, "node.word", func(context.Context, dkek.Fingerprint, struct{}) (local.StatusReport, error) { return s.report(), nil })
	answerMembers(s, MethodDevice, s.detailsForMember)
	answerMembers(s, orders.Method, s.acts.Execute)
	local.Handle(s.node, MethodLoad, s.answerLoad)
}

// answerMembers answers a call for what this node must do at a request to another member's API.
// An error keeps the code that the API has for it.
func answerMembers[Q, A any](s *Server, method string, answer func(ctx context.Context, q Q) (A, error)) {
	local.Handle(s.node, method, func(ctx context.Context, _ *fsm.Member, q Q) (A, error) {
		a, err := answer(ctx, q)
		if err != nil {
			said := s.ToAPIError(err)
			text := said.Message
			if said.Hint != "" && said.Hint != hints.Default(said.Code) { // the member that asks knows only the general hint
				text += ": " + said.Hint
			}
			err = &local.PeerError{Code: string(said.Code), Message: text}
		}
		return a, err
	})
}

func (s *Server) report() local.StatusReport {
	n, health := s.node, s.Health()
	w := local.StatusReport{LogUnwritable: n.DiskErr() != nil, State: health.State, Problem: health.Missing, BuildVersion: buildVersion(),
		APIAddress:  n.APIAddress(),
		ClockMillis: n.Now().UnixMilli(), MaxCommandVersion: n.MaxCommandVersion()}
	if err := s.lifecycle.SpaceErr(); err != nil && w.State == api.StateOpen && w.Problem == "" {
		w.Problem = api.Plain(err.Error())
	}
	if progress := s.snapshotProgress(n.ID()); progress != "" && w.State != api.StateSealed && !w.LogUnwritable {
		w.Problem = progress
	}
	if m, err := n.Membership(); err == nil {
		w.AppliedIndex = m.Log.AppliedIndex()
	}
	if n.SealedErr() == nil {
		if local.CanSendV4Fields(n.View()) {
			w.BlockedCeremonies, w.RefusedVersions = s.waits(), s.device.Reconciler().RefusedVersions()
		}
		if local.CanReportRemovals(n.View()) {
			w.ScheduledRemovals = s.parts.Members.ScheduledRemovals()
		}
		w.FormerShareMissing = s.ceremonies.IsFormerShareMissing(n.View())
		w.NoQuorum = local.CanReportNoQuorum(n.View()) && !n.HasQuorum()
		w.AuditSinkFailing = local.CanReportSinkFailure(n.View()) && n.AuditErr() != nil
		if p := s.device.RestoreProgress(); !p.At.IsZero() {
			w.RestoreProgress = &local.RestoreProgress{Total: p.Total, Done: p.Done, Failed: p.Failed, Unable: p.Unable, Full: !p.Room}
		}
	}
	return w
}

// waits says in which ceremonies this node cannot do its part, and why.
func (s *Server) waits() (list []local.BlockedCeremony) {
	for id, err := range s.ceremonies.StepErrors() {
		said := s.ToAPIError(device.RedactPINPath(err))
		why := api.Plain(said.Message)
		if said.Hint != "" {
			why += ": " + said.Hint
		}
		list = append(list, local.BlockedCeremony{Ceremony: id, Reason: text.Truncate(api.OneLine(why), fsm.MaxReasonLen)})
	}
	return list
}

// buildVersion is what the build recorded about the program.
var buildVersion = sync.OnceValue(func() string {
	if info, ok := debug.ReadBuildInfo(); ok && info.Main.Version != "" {
		return info.Main.Version
	}
	return "unknown"
})

// refusedHere returns the key versions that this node's device refuses.
func (s *Server) refusedHere() []fsm.VersionRef {
	if s.node.SealedErr() != nil {
		return nil
	}
	return s.device.Reconciler().RefusedVersions()
}

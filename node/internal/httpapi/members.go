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
	local.HandleEarly(s.node, "node.word", func(context.Context, dkek.Fingerprint, struct{}) (local.Report, error) { return s.report(), nil })
	answerMembers(s, MethodDevice, s.detailsForMember)
	answerMembers(s, orders.Method, s.acts.Do)
	local.Handle(s.node, MethodLoad, s.answerLoad)
}

// answerMembers answers a call for what this node must do at a request to another member's API.
// An error keeps the code that the API has for it.
func answerMembers[Q, A any](s *Server, method string, answer func(ctx context.Context, q Q) (A, error)) {
	local.Handle(s.node, method, func(ctx context.Context, _ *fsm.Member, q Q) (A, error) {
		a, err := answer(ctx, q)
		if err != nil {
			said := s.Explain(err)
			text := said.Message
			if said.Hint != "" && said.Hint != hints.Of(said.Code) { // the member that asks knows only the general hint
				text += ": " + said.Hint
			}
			err = &local.PeerError{Code: string(said.Code), Text: text}
		}
		return a, err
	})
}

func (s *Server) report() local.Report {
	n, health := s.node, s.Health()
	w := local.Report{Stuck: n.DiskErr() != nil, State: health.State, Missing: health.Missing, Version: buildVersion(), API: n.APIAddress(),
		Clock: n.Now().UnixMilli(), ReadsTo: n.ReadsTo()}
	if err := s.lifecycle.SpaceErr(); err != nil && w.State == api.StateOpen && w.Missing == "" {
		w.Missing = api.Plain(err.Error())
	}
	if progress := s.snapshotProgress(n.ID()); progress != "" && w.State != api.StateSealed && !w.Stuck {
		w.Missing = progress
	}
	if m, err := n.Membership(); err == nil {
		w.Applied = m.Log.AppliedIndex()
	}
	if n.Sealed() == nil {
		if local.TellsMore(n.View()) {
			w.Waits, w.Refused = s.waits(), s.device.Reconciler().Refused()
		}
		if local.TellsRemovals(n.View()) {
			w.Removals = s.parts.Members.Removals()
		}
		w.LacksFormerShare = s.ceremonies.LacksFormerShare(n.View())
		w.NoQuorum = local.TellsOfQuorum(n.View()) && !n.HasQuorum()
		w.SinkFails = local.TellsOfSinks(n.View()) && n.AuditErr() != nil
		if p := s.device.RestoreProgress(); !p.At.IsZero() {
			w.Restored = &local.Restored{Total: p.Total, Done: p.Done, Failed: p.Failed, Unable: p.Unable, Full: !p.Room}
		}
	}
	return w
}

// waits says in which ceremonies this node cannot do its part, and why.
func (s *Server) waits() (list []local.CeremonyWait) {
	for id, err := range s.ceremonies.Errs() {
		said := s.Explain(device.WithoutPath(err))
		why := api.Plain(said.Message)
		if said.Hint != "" {
			why += ": " + said.Hint
		}
		list = append(list, local.CeremonyWait{Ceremony: id, Why: text.Clip(api.OneLine(why), fsm.MaxReason)})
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
	if s.node.Sealed() != nil {
		return nil
	}
	return s.device.Reconciler().Refused()
}

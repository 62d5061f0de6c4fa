package httpapi

import (
	"cmp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// dkekStatus is the public state of the DKEK and of its shares.
func (s *Server) dkekStatus(view *fsm.View, times *logTimes) api.DKEK {
	d := api.DKEK{State: "none", Holders: []api.ShareHolder{}, FormerDevices: apiform.FormerDevices(view)}
	facts := s.parts.Survey.Facts(view)
	if cluster, ok := view.Cluster(); ok {
		d.ReshareDue = reshareReasons(view, facts, cluster)
	}
	proven, ok := view.ProvenSharing()
	if !ok {
		if s.unknownStateReason() != "" {
			d.State = "unknown"
		}
		for sharing := range view.Sharings() {
			if sharing.Status == fsm.SharingDealing || sharing.Status == fsm.SharingStaged {
				d.State = string(sharing.Status)
			}
		}
		return d
	}
	d.State, d.Proven, d.Epoch, d.Threshold = "proven", true, proven.Plan.Epoch, proven.Plan.Threshold
	d.KCV, d.Origin = proven.KCV.String(), string(proven.Plan.Origin)
	d.Escrow, d.Rekey = s.parts.Escrows.Newest(view), rekeyStatus(view, facts, proven)
	wrapping := facts.WrappingKCVs()
	d.Files, d.FilesIncomplete = s.parts.Escrows.Files(view, wrapping)
	for _, o := range view.RemovedOperators() {
		d.FormerOperators = append(d.FormerOperators, o.Name)
	}
	d.FormerOperators = slices.Compact(slices.Sorted(slices.Values(d.FormerOperators)))
	if former, ok := view.FormerSharing(); ok && len(wrapping) > 1 && mayBeImported(view, former) {
		d.FilesIncomplete = true // the files from which it was imported still open keys
	} else if proven.Plan.Origin == dkek.Single && mayBeImported(view, proven) {
		d.FilesIncomplete = true // Origin does not tell
	} else if len(wrapping) > 2 {
		d.FilesIncomplete = true // members exchange only the records of the last two DKEKs
	}
	d.Recovery = &api.KeyRecovery{Way: facts.RecoveryMethod(), Advice: facts.RecoveryAdvice()}
	if kcv, ok := facts.BackupRecoveryKCV(); ok {
		d.Recovery.RebuildKCV = kcv.String()
	}
	if staged, ok := stagedAfter(view, proven); ok {
		d.Proven, d.Unproven = false, staged.Plan.Epoch
		for _, h := range staged.Plan.Holders {
			d.UnprovenHolders = append(d.UnprovenHolders, h.Node.String())
		}
	}
	for _, h := range proven.Plan.Holders {
		holder := api.ShareHolder{Node: h.Node.String(), Name: local.MemberName(view, h.Node)}
		if m, ok := view.Member(h.Node); ok {
			holder.Reachable, holder.Share = s.node.IsReachable(h.Node), shareToWire(m.Share, times)
		}
		d.Holders = append(d.Holders, holder)
	}
	slices.SortFunc(d.Holders, func(x, y api.ShareHolder) int { return strings.Compare(x.Name, y.Name) })
	return d
}

// mayBeImported reports whether the DKEK of a sharing may have come from files. The origin "single" replaces both
// others, so then the first sharing or its ceremony must show that it was generated. A rekey always generates it.
func mayBeImported(view *fsm.View, s *fsm.SharingRow) bool {
	if s.Plan.Origin != dkek.Single || s.Plan.Former != nil {
		return s.Plan.Origin == dkek.Imported
	}
	for first := range view.Sharings() {
		if first.KCV != s.KCV || first.Plan.Previous != (dkek.Hash{}) {
			continue
		}
		if c, ok := view.Ceremony(first.Ceremony); ok {
			open, err := fsm.ParseCeremonyRequest(c.Open)
			return err != nil || len(open.Files) > 0
		}
		return first.Plan.Origin != dkek.Dealt
	}
	return true
}

// stagedAfter returns a sharing that all holders have, but not all have proven yet. There is
// none if an open ceremony may still prove it, or if a holder is no member: all holders are
// needed for that.
func stagedAfter(view *fsm.View, proven *fsm.SharingRow) (*fsm.SharingRow, bool) {
	for s := range view.Sharings() {
		if s.Status != fsm.SharingStaged || s.Plan.Epoch <= proven.Plan.Epoch || !local.AllHoldersAreMembers(view, s.Plan.Holders) {
			continue
		}
		if c, ok := view.Ceremony(s.Ceremony); !ok || c.Outcome != fsm.OutcomeOpen {
			return s, true
		}
	}
	return nil, false
}

// reshareReasons says why a reshare is due: what the state recorded, members without a share,
// holders that are gone, holders whose present key can no longer be traced to the one in the
// sharing, and shares that cannot be read.
func reshareReasons(view *fsm.View, facts safety.Facts, cluster *fsm.Cluster) string {
	proven, ok := view.ProvenSharing()
	if !ok {
		return ""
	}
	var reasons []string
	if cluster.ReshareDue != "" {
		reasons = append(reasons, cluster.ReshareDue)
	}
	var without, removed, untraceable, unreadable []string
	for _, m := range local.SortedMembers(view) {
		if m.Voter && proven.Plan.HolderIndex(m.ID) < 0 && local.ReplacementName(view, m.ID) == "" {
			without = append(without, m.Name)
		}
	}
	for _, h := range proven.Plan.Holders {
		m, ok := view.Member(h.Node)
		switch {
		case !ok:
			removed = append(removed, local.MemberName(view, h.Node))
		case !approval.HasRotationChain(view, h.Node, h.Fingerprint, m.Fingerprint):
			// no node accepts a share from it: see requestAndVerifyShare in package ceremony
			untraceable = append(untraceable, m.Name)
		case m.LostShareOf(&proven.Plan):
			unreadable = append(unreadable, m.Name)
		}
	}
	for _, part := range []struct {
		names []string
		text  string
	}{
		{without, "without a share: "}, {removed, "holders that are no members any more: "},
		{untraceable, "holders whose rotations are no longer remembered: "}, {unreadable, "shares that cannot be read: "},
		{membersUnableToErase(view, proven), "members that cannot erase their former shares, as a ceremony of the present ones is no longer remembered: "},
	} {
		if len(part.names) > 0 {
			reasons = append(reasons, part.text+strings.Join(part.names, ", "))
		}
	}
	if reasons != nil && facts.DescribeShareLoss() != "" {
		reasons = append(reasons, "fewer holders than it takes have their share: "+facts.RecoveryAdvice())
	}
	return strings.Join(reasons, "; ")
}

// membersUnableToErase names the members that have not erased a former share and cannot check the
// approvals of the sharing in force any more. Command versions before 7 forgot such ceremonies.
func membersUnableToErase(view *fsm.View, proven *fsm.SharingRow) (names []string) {
	for _, m := range local.SortedMembers(view) {
		for s := range view.Sharings() {
			if s.Status == fsm.SharingSuperseded && s.Plan.HolderIndex(m.ID) >= 0 && !slices.Contains(s.Erased, m.ID) {
				names = append(names, m.Name)
				break
			}
		}
	}
	if names == nil || proven.Ceremony == (fsm.CeremonyID{}) { // a restore put it in force
		return nil
	}
	isPruned := func(id fsm.CeremonyID) bool { _, ok := view.Ceremony(id); return !ok }
	dealt, ok := view.Ceremony(proven.Ceremony)
	if !ok {
		return names
	}
	if o, err := fsm.ParseCeremonyRequest(dealt.Open); err == nil && o.Cites != nil && isPruned(o.Cites.Ceremony) {
		return names
	}
	for _, signed := range proven.Reports {
		var report fsm.ReportStatement
		if signed.DecodeUnverified(&report) == nil && isPruned(report.Ceremony) {
			return names
		}
	}
	return nil
}

// failureTolerance counts what can still be lost. A member that does not answer, or cannot write, counts
// as lost already.
func (s *Server) failureTolerance(view *fsm.View) api.CanLose {
	if _, ok := view.Cluster(); !ok {
		return api.CanLose{}
	}
	spare := safety.SpareSigners(view, view.Now(s.node.Now()))
	voters, available := 0, 0
	for _, m := range local.SortedMembers(view) {
		if s.node.CountsForQuorum(m) {
			voters++
			if s.node.CanParticipate(m.ID) {
				available++
			}
		}
	}
	voters += s.votersWithoutCustodian(view)
	spare.Voters = max(0, available-(voters/2+1))
	spare.Shares = survey.ReportedFacts(s.node, view).SpareShares()
	spare.Nodes = min(spare.Voters, spare.Shares)
	return spare
}

// provisionStatus says whether a blank device could be filled now, and by whom.
func (s *Server) provisionStatus(view *fsm.View, quorum bool) api.Restore {
	r := api.Restore{Holders: []string{}}
	cluster, ok := view.Cluster()
	if !ok {
		r.Why = cmp.Or(s.unknownStateReason(), "this node is in no cluster")
		return r
	}
	r.Approvals = cluster.Operators.Approvals
	proven, ok := view.ProvenSharing()
	if !ok {
		r.Why = cmp.Or(s.unknownStateReason(), "the cluster has no DKEK yet")
		return r
	}
	facts := survey.ReportedFacts(s.node, view)
	r.Needed, r.Holders, r.Why = proven.Plan.Threshold, append(r.Holders, facts.Current.Holders(safety.ShareAvailable)...), facts.DescribeShareShortage()
	switch r.Possible = r.Why == ""; {
	case !r.Possible:
	case !quorum:
		r.Possible, r.Why = false, "there is no quorum to record a release"
	case s.node.HostRestoredErr() != nil:
		r.Possible, r.Why = false, "the program around the nodes was restored, and changes are refused"
	case !s.anyMemberCanAudit(view):
		r.Possible, r.Why = false, "a required audit sink fails at every member that answers, so none opens a ceremony"
		if view.RequiresAudit() {
			r.Why = "the policy requires auditing, but no member that responds has a working required audit sink"
		}
	}
	return r
}

// anyMemberCanAudit reports whether a member answers whose required audit sinks work.
func (s *Server) anyMemberCanAudit(view *fsm.View) bool {
	for m := range view.Members() {
		report := s.node.MemberStatus(m.ID)
		// Below command version 7 only Missing tells it, unless the member lacks something else too.
		fails := report.AuditSinkFailing || causes.IsSinkFailure(report.Problem)
		if s.node.CanParticipate(m.ID) && !fails {
			return true
		}
	}
	return false
}

// unknownStateReason says why this node cannot tell whether something exists that its state lacks; empty if
// it can tell.
func (s *Server) unknownStateReason() string {
	switch {
	case s.node.SealedErr() != nil:
		return "this node is sealed and cannot tell"
	case s.node.StateMayBeIncomplete():
		return "the cluster's state has yet to reach this node, which cannot tell"
	}
	return ""
}

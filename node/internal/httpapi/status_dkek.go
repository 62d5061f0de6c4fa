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

// dkekStatus returns the public state of the DKEK (device key encryption key) and its shares.
//
// A sharing is one division of the DKEK into shares. It is staged once the holders have their shares, and proven
// once the shares have been shown to work in a device. A key check value (KCV) identifies a DKEK.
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

	// d.Files lists the known share files outside the cluster. In these cases there may be others.
	if former, ok := view.FormerSharing(); ok && len(wrapping) > 1 && mayBeImported(view, former) {
		d.FilesIncomplete = true // the files from which the former DKEK was imported can still unwrap keys
	} else if proven.Plan.Origin == dkek.Single && mayBeImported(view, proven) {
		d.FilesIncomplete = true // d.Origin does not reveal a possible import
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

// mayBeImported reports whether the DKEK of a sharing may have been imported from share files. The origin "single"
// overwrites "dealt" and "imported". In that case an import is assumed unless the DKEK's first sharing, or that
// sharing's ceremony, shows otherwise. A rekey, which sets Plan.Former, always generates its DKEK.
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

// stagedAfter returns a staged sharing that is newer than proven and needs a drill to prove it. It skips a sharing
// whose ceremony is open and may still prove it. It also skips one with a holder that is no longer a member,
// because the proof needs all holders.
func stagedAfter(view *fsm.View, proven *fsm.SharingRow) (*fsm.SharingRow, bool) {
	for s := range view.Sharings() {
		if s.Status != fsm.SharingStaged || s.Plan.Epoch <= proven.Plan.Epoch ||
			!local.AllHoldersAreMembers(view, s.Plan.Holders) {
			continue
		}
		if c, ok := view.Ceremony(s.Ceremony); !ok || c.Outcome != fsm.OutcomeOpen {
			return s, true
		}
	}
	return nil, false
}

// reshareReasons returns the reasons why the shares should be replaced, separated by semicolons, or "" if there
// are none.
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
			// The holder's current node key cannot be traced back to its key in the sharing, so no node accepts
			// its share. See requestAndVerifyShare in package ceremony.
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
		{untraceable, "holders whose rotations are no longer remembered: "},
		{unreadable, "shares that cannot be read: "},
		{membersUnableToErase(view, proven),
			"members that cannot erase their former shares, as a ceremony of the present ones is no longer remembered: "},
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

// membersUnableToErase returns the names of the members that have a superseded share and cannot erase it. They
// would first have to verify the approvals of the current sharing, but a ceremony with those approvals has been
// pruned from the state. Command versions before 7 prune such ceremonies.
func membersUnableToErase(view *fsm.View, proven *fsm.SharingRow) (names []string) {
	for _, m := range local.SortedMembers(view) {
		for s := range view.Sharings() {
			if s.Status == fsm.SharingSuperseded && s.Plan.HolderIndex(m.ID) >= 0 && !slices.Contains(s.Erased, m.ID) {
				names = append(names, m.Name)
				break
			}
		}
	}
	if names == nil || proven.Ceremony == (fsm.CeremonyID{}) { // a sharing installed by a restore has no ceremony
		return nil
	}

	// Verification needs the ceremony that dealt the sharing, the one whose approvals it inherited, and those in
	// which the shares were proven.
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

// failureTolerance returns how many more nodes, shares, operator keys and approver keys the cluster can lose.
// A member that is unreachable, lagging or unable to write counts as already lost.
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

// provisionStatus reports whether the DKEK could be loaded into a blank device now, and which holders could supply
// the shares. quorum is true if the cluster can commit changes.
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
	r.Needed = proven.Plan.Threshold
	r.Holders = append(r.Holders, facts.Current.Holders(safety.ShareAvailable)...)
	r.Why = facts.DescribeShareShortage()
	r.Possible = r.Why == ""
	switch {
	case !r.Possible: // r.Why already describes the shortage of shares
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

// anyMemberCanAudit reports whether some member can take part in the log and has no failing required audit sink.
func (s *Server) anyMemberCanAudit(view *fsm.View) bool {
	for m := range view.Members() {
		report := s.node.MemberStatus(m.ID)
		// Before command version 7, a sink failure appears only in Problem, where another problem can hide it.
		fails := report.AuditSinkFailing || causes.IsSinkFailure(report.Problem)
		if s.node.CanParticipate(m.ID) && !fails {
			return true
		}
	}
	return false
}

// unknownStateReason explains why something that is missing from this node's state may nevertheless exist.
// It returns "" if the node is unsealed and has received the cluster's state.
func (s *Server) unknownStateReason() string {
	switch {
	case s.node.SealedErr() != nil:
		return "this node is sealed and cannot tell"
	case s.node.StateMayBeIncomplete():
		return "the cluster's state has yet to reach this node, which cannot tell"
	}
	return ""
}

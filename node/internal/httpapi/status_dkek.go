package httpapi

import (
	"cmp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// dkekStatus returns the public state of the DKEK (device key encryption key) and its shares.
//
// A sharing is one division of the DKEK into shares. It is staged once the holders have their shares, and proven
// once the shares have been shown to work in a device. A key check value (KCV) identifies a DKEK.
func (s *Server) dkekStatus(view *fsm.View, times *logTimes) api.DKEK {
	status := api.DKEK{State: "none", Holders: []api.ShareHolder{}, FormerDevices: apiform.FormerDevices(view)}
	facts := s.parts.Survey.Facts(view)
	if cluster, ok := view.Cluster(); ok {
		status.ReshareDue = reshareReasons(view, facts, cluster)
	}
	proven, ok := view.ProvenSharing()
	if !ok {
		if s.unknownStateReason() != "" {
			status.State = "unknown"
		}
		for sharing := range view.Sharings() {
			if sharing.Status == fsm.SharingDealing || sharing.Status == fsm.SharingStaged {
				status.State = string(sharing.Status)
			}
		}
		return status
	}
	status.State, status.Proven = "proven", true
	status.Epoch, status.Threshold = proven.Plan.Epoch, proven.Plan.Threshold
	status.KCV, status.Origin = proven.KCV.String(), string(proven.Plan.Origin)
	if s.node.SealedErr() == nil {
		status.SoleShare = s.ceremonies.Shares().SoleShare(view)
	}
	status.Escrow = s.parts.Escrows.Newest(view)
	status.Rekey = rekeyStatus(view, facts, proven)
	wrappingKCVs := facts.WrappingKCVs()
	status.Files, status.FilesIncomplete = s.parts.Escrows.Files(view, wrappingKCVs)
	for _, o := range view.RemovedOperators() {
		status.FormerOperators = append(status.FormerOperators, o.Name)
	}
	status.FormerOperators = slices.Compact(slices.Sorted(slices.Values(status.FormerOperators)))
	if mayHaveUnlistedFiles(view, proven, len(wrappingKCVs)) {
		status.FilesIncomplete = true
	}
	if proven.Plan.Origin == dkek.Imported && !mayBeImported(view, proven) {
		// The shares were renewed from the files of a DKEK that this cluster generated. If no such files are listed,
		// their record has been lost.
		status.Origin = string(dkek.Dealt)
		isCurrent := func(files api.DKEKFiles) bool { return files.KCV == status.KCV }
		status.FilesIncomplete = status.FilesIncomplete || !slices.ContainsFunc(status.Files, isCurrent)
	}
	status.Recovery = &api.KeyRecovery{Way: facts.RecoveryMethod(), Advice: facts.RecoveryAdvice()}
	if kcv, ok := facts.BackupRecoveryKCV(); ok {
		status.Recovery.RebuildKCV = kcv.String()
	}
	if staged, ok := stagedAfter(view, proven); ok {
		status.Proven = false // refers to the newest sharing, whereas State refers to the current one
		status.Unproven = staged.Plan.Epoch
		for _, h := range staged.Plan.Holders {
			status.UnprovenHolders = append(status.UnprovenHolders, h.Node.String())
			if !ceremony.HasReportFrom(staged.Reports, h.Node) {
				status.UnprovenAt = append(status.UnprovenAt, local.MemberName(view, h.Node))
			}
		}
		slices.Sort(status.UnprovenAt)
	}
	for _, h := range proven.Plan.Holders {
		holder := api.ShareHolder{Node: h.Node.String(), Name: local.MemberName(view, h.Node)}
		if m, ok := view.Member(h.Node); ok {
			holder.Reachable, holder.Share = s.node.IsReachable(h.Node), shareToWire(m.Share, times)
		}
		status.Holders = append(status.Holders, holder)
	}
	slices.SortFunc(status.Holders, func(x, y api.ShareHolder) int { return strings.Compare(x.Name, y.Name) })
	return status
}

// mayHaveUnlistedFiles reports whether there may be share files that the status does not list. Share files hold
// parts of a DKEK outside the cluster. The files from which a DKEK was imported are not the cluster's own, so
// an import counts, unless the status already shows it as the current DKEK's origin.
//
// dkekCount is the number of DKEKs that can still unwrap keys. It exceeds 1 during a rekey, which replaces the
// former DKEK with a new one. It can exceed 2 after a backup from an earlier rekey is restored.
func mayHaveUnlistedFiles(view *fsm.View, proven *fsm.SharingRow, dkekCount int) bool {
	if former, ok := view.FormerSharing(); ok && dkekCount > 1 && mayBeImported(view, former) {
		return true // the files from which the former DKEK was imported can still unwrap keys
	}
	if proven.Plan.Origin == dkek.Single && mayBeImported(view, proven) {
		return true // the origin in the status does not reveal the possible import
	}
	return dkekCount > 2 // members exchange only the file records of the last two DKEKs
}

// mayBeImported reports whether the DKEK of a sharing may have been imported from share files.
//
// Plan.Origin is Dealt for a generated DKEK, but a reshare from share files overwrites it with Imported, and a
// threshold of 1 with Single. An import is then assumed, unless the DKEK's first sharing or that sharing's ceremony
// shows otherwise.
func mayBeImported(view *fsm.View, sharing *fsm.SharingRow) bool {
	if sharing.Plan.Origin == dkek.Dealt {
		return false
	}
	if sharing.Plan.Former != nil {
		return false // the DKEK comes from a rekey, which always generates it
	}
	for candidate := range view.Sharings() {
		isFirstSharing := candidate.KCV == sharing.KCV && candidate.Plan.Previous == (dkek.Hash{})
		if !isFirstSharing {
			continue
		}
		if c, ok := view.Ceremony(candidate.Ceremony); ok {
			// c.Open is the encoded request. It lists share files if the ceremony imported the DKEK.
			req, err := fsm.ParseCeremonyRequest(c.Open)
			return err != nil || len(req.Files) > 0
		}
		return candidate.Plan.Origin != dkek.Dealt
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
	var withoutShare, removed, untraceable, unreadable []string
	for _, m := range local.SortedMembers(view) {
		// Each voter should hold a share, unless another member has replaced it and it only awaits removal.
		if m.Voter && proven.Plan.HolderIndex(m.ID) < 0 && local.ReplacementName(view, m.ID) == "" {
			withoutShare = append(withoutShare, m.Name)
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
		{withoutShare, "members without a share: "}, {removed, "share holders that are no longer members: "},
		{untraceable, "members whose shares are unusable, because their node key rotations are no longer on record: "},
		{unreadable, "shares that cannot be read: "},
		{membersUnableToErase(view, proven),
			"members that cannot erase their old shares, " +
				"because a ceremony of the current shares is no longer on record: "},
	} {
		if len(part.names) > 0 {
			reasons = append(reasons, part.text+strings.Join(part.names, ", "))
		}
	}
	if reasons != nil && facts.DescribeShareLoss() != "" {
		reasons = append(reasons, "too few shares remain to reconstruct the DKEK: "+facts.RecoveryAdvice())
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
	if names == nil || !isAnyCeremonyPruned(view, proven) {
		return nil
	}
	return names
}

// isAnyCeremonyPruned reports whether the state is missing a ceremony that is needed to verify a sharing: the one
// that dealt it, the one whose approvals that ceremony inherited (Cites), or one in which the shares were proven.
func isAnyCeremonyPruned(view *fsm.View, proven *fsm.SharingRow) bool {
	if proven.Ceremony == (fsm.CeremonyID{}) {
		return false // a sharing installed by a restore has no ceremony
	}
	isPruned := func(id fsm.CeremonyID) bool { _, ok := view.Ceremony(id); return !ok }
	dealt, ok := view.Ceremony(proven.Ceremony)
	if !ok {
		return true
	}
	req, err := fsm.ParseCeremonyRequest(dealt.Open)
	if err == nil && req.Cites != nil && isPruned(req.Cites.Ceremony) {
		return true
	}
	for _, signed := range proven.Reports {
		var report fsm.ReportStatement
		if err := signed.DecodeUnverified(&report); err == nil && isPruned(report.Ceremony) {
			return true
		}
	}
	return false
}

// failureTolerance returns how many more nodes, shares, operator keys and approver keys the cluster can lose.
// A member that is unreachable, lagging or unable to write counts as already lost.
func (s *Server) failureTolerance(view *fsm.View) api.CanLose {
	if _, ok := view.Cluster(); !ok {
		return api.CanLose{}
	}
	spare := safety.SpareSigners(view, s.node.CurrentLogTime(view))
	voters, available := 0, 0
	for _, m := range local.SortedMembers(view) {
		if s.node.CountsForQuorum(m) {
			voters++
			if s.node.CanParticipate(m.ID) {
				available++
			}
		}
	}
	voters += s.votersWithoutCustodian(view) // servers of a host program that vote, but run no member node
	majority := voters/2 + 1
	spare.Voters = max(0, available-majority)
	spare.Shares = survey.ReportedFacts(s.node, view).SpareShares()
	spare.Nodes = min(spare.Voters, spare.Shares)
	return spare
}

// provisionStatus reports whether the DKEK could be loaded into a blank device now, and which holders could supply
// the shares. The API calls this a Restore. quorum is true if the cluster can commit changes.
func (s *Server) provisionStatus(view *fsm.View, quorum bool) api.Restore {
	status := api.Restore{Holders: []string{}}
	cluster, ok := view.Cluster()
	if !ok {
		status.Why = cmp.Or(s.unknownStateReason(), "this node is not in a cluster")
		return status
	}
	status.Approvals = cluster.Operators.Approvals
	proven, ok := view.ProvenSharing()
	if !ok {
		status.Why = cmp.Or(s.unknownStateReason(), "the cluster has no DKEK yet")
		return status
	}
	facts := survey.ReportedFacts(s.node, view)
	status.Needed = proven.Plan.Threshold
	status.Holders = append(status.Holders, facts.Current.Holders(safety.ShareAvailable)...)
	status.Why = facts.DescribeShareShortage()
	switch {
	case status.Why != "": // the shortage of shares takes precedence
	case !quorum:
		status.Why = "there is no quorum, so the nodes cannot release their DKEK shares"
	case s.node.HostRestoredErr() != nil:
		status.Why = "the host program was restored from a backup, so changes are refused"
	case !s.anyMemberCanAudit(view):
		status.Why = "a required audit sink is failing on every member that responds, so no ceremony can be opened"
		if view.RequiresAudit() {
			status.Why = "the policy requires auditing, but no member that responds has a working required audit sink"
		}
	}
	status.Possible = status.Why == ""
	return status
}

// anyMemberCanAudit reports whether some member can take part in the log and has no failing required audit sink.
func (s *Server) anyMemberCanAudit(view *fsm.View) bool {
	for m := range view.Members() {
		if s.node.CanParticipate(m.ID) && !s.node.MemberStatus(m.ID).AuditSinkFailing {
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
		return "this node is sealed, so the cluster's state is unknown"
	case s.node.StateMayBeIncomplete():
		return "this node has not received the cluster's state yet"
	}
	return ""
}

package httpapi

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// A ceremony is an operation that waits for signed approvals before it runs, such as the creation of the
// DKEK (device key encryption key) or a change of operators. Its field Open holds the encoded ceremony
// request, which is what the approvers sign.

func ceremonyEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.DKEKStatus:       withoutBody(showDKEK),
		api.CeremonyList:     withBody(listCeremonies),
		api.CeremonyShow:     withBody(showCeremony),
		api.CeremonyAttached: withBody(showAttachment),
		api.CeremonyApprove:  withBody(approveCeremony),
		api.CeremonyDeny:     withBody(denyCeremony),
		api.DKEKCreate:       withBody(openDKEKCreate),
		api.DKEKImport:       withBody(openDKEKImport),
		api.SecretShares:     withSecrets(1, enterShares),
		api.DKEKReshare:      withBody(openReshare),
		api.DKEKRekey:        withBody(openRekey),
		api.DKEKRekeyCheck:   withBody(checkRekey),
		api.DKEKExport:       withBody(openExport),
		api.DKEKWritten:      withBody(recordShareWritten),
		api.DKEKEscrow:       withBody(openEscrow),
		api.EscrowFetch:      withBody(fetchEscrowFile),
		api.SecretShareKey:   withSecrets(1, exportShare),
		api.DKEKDrill:        withBody(openDrill),
		api.DeviceReplace:    withBody(openReplace),
		api.OperatorGovern:   withBody(openOperatorChange),
	}
}

func showDKEK(ctx context.Context, r *request) (api.DKEK, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.DKEK{}, err
	}
	r.server.parts.Survey.Refresh(ctx, r.view)
	return r.server.dkekStatus(r.view, newLogTimes(r.view)), nil
}

// openCeremonies returns the ceremonies that have not ended, for the status. It omits their encoded
// requests.
func (s *Server) openCeremonies(view *fsm.View) []api.Ceremony {
	var open []api.Ceremony
	at := newLogTimes(view)
	for c := range view.OpenCeremonies() {
		wire := s.ceremonyToWire(view, c, at)
		wire.Open = []byte{}
		open = append(open, wire)
	}
	return open
}

// showCeremony returns one ceremony. It supports long polling: it waits for up to q.WaitSeconds until
// the ceremony's [revision] exceeds q.After, and returns the ceremony whether or not that has happened.
func showCeremony(ctx context.Context, r *request, q *api.CeremonyQuery) (api.Ceremony, error) {
	wait, err := parseWait(q.WaitSeconds)
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	row, err := r.findCeremony(q.ID)
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := r.checkCanDecodeOpen(row.Open); err != nil {
		return api.Ceremony{}, err
	}

	// Warnings for the approvers depend on a survey of the members. Otherwise their status reports suffice.
	if open, err := fsm.ParseCeremonyRequest(row.Open); err == nil &&
		row.Approved == 0 && survey.MayHaveWarnings(r.view, open) {
		r.server.parts.Survey.Refresh(ctx, r.view)
	} else {
		r.node.RefreshReports(ctx, r.view)
	}

	waitCtx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	m, err := r.node.Membership()
	if err != nil {
		return api.Ceremony{}, err
	}
	for {
		changed := m.Log.AppliedChanged()
		r.view = r.node.View()
		if newer, ok := r.view.Ceremony(row.ID); ok {
			row = newer
		}
		if revision(r.view, row) > q.After {
			break
		}
		select {
		case <-changed:
			continue
		case <-waitCtx.Done():
			r.node.RefreshReports(ctx, r.view)
		case <-r.server.closing:
		}
		break
	}
	return r.server.ceremonyToWire(r.view, row, newLogTimes(r.view)), nil
}

// findCeremony looks up a ceremony by its ID or a unique prefix of it, among those that the caller may
// see.
func (r *request) findCeremony(text string) (*fsm.Ceremony, error) {
	var id fsm.CeremonyID
	if local.DecodeID(id[:], text) {
		if c, ok := r.view.Ceremony(id); ok && c.ID.String() == text && r.canSeeCeremony(c) {
			return c, nil
		}
	}
	var found []*fsm.Ceremony
	for c := range r.view.Ceremonies() {
		if text != "" && strings.HasPrefix(c.ID.String(), text) && r.canSeeCeremony(c) {
			found = append(found, c)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return nil, &api.Error{Code: api.CodeNotFound, Message: "no ceremony is called " + local.QuoteInput(text),
			Hint: "see nodectl ceremony list"}
	}
	return nil, &api.Error{Code: api.CodeBadRequest, Message: local.QuoteInput(text) + " fits several ceremonies",
		Hint: "give the whole ID"}
}

// ceremonyToWire converts c to its API form, including its approvals, warnings and progress.
func (s *Server) ceremonyToWire(view *fsm.View, c *fsm.Ceremony, at *logTimes) api.Ceremony {
	wire := api.Ceremony{
		ID: c.ID.String(), Kind: c.Kind.String(), State: ceremonyState(c), Outcome: string(c.Outcome), Detail: c.Detail,
		OpenedBy: local.MemberName(view, c.Opener), OpenedAt: local.FromLogTime(c.Time),
		ExpiresAt: local.FromLogTime(c.Expires), Open: c.Open, Approvals: []api.Approval{},
		Revision: revision(view, c), TakesPrehashed: view.CommandVersion() >= fsm.PrehashedSince,
	}
	if c.Outcome != fsm.OutcomeOpen {
		ended := local.FromLogTime(c.ClosedAt)
		wire.EndedAt = &ended
	}

	open, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return wire // unreachable: the state machine accepts only requests that parse
	}
	wire.Reason, wire.Key, wire.Warnings = open.Reason, open.KeyName(), s.parts.Survey.Warnings(view, c, open)
	wire.WarningCauses = safety.WarningCauses(wire.Warnings)
	switch {
	case open.Use != nil:
		wire.Action = string(open.Use.Action)
	case open.Permit != nil:
		wire.Action = open.Permit.String()
	case open.Plan != nil && open.Plan.IsRekey():
		wire.Action, wire.ReplacesDKEK = "replace the DKEK", true
	case open.Retire != dkek.KCV{}:
		wire.Action = "erase the shares of the former DKEK"
	}

	set := operatorSetByNumber(view, open.Govern.Number)
	wire.Needed = view.Needed(c, open, set)
	wire.AskedBy, wire.Denials = requesterToWire(view, open, set), denialsToWire(view, c, open, set)
	for _, approval := range c.Approvals {
		operator, _ := view.Signer(open, set, approval.Operator)
		wire.Approvals = append(wire.Approvals, api.Approval{
			Operator: approval.Operator.String(), Name: operator.Name, Signature: approval.Signature,
			At: approvedAt(at, c, operator.Name),
		})
	}

	if c.Outcome == fsm.OutcomeOpen && c.Approved != 0 {
		wire.Progress, wire.Waiting = ceremony.Progress(view, c, open), s.blockedMembers(view, c)
	}
	if c.Kind == fsm.CeremonyProvision {
		if successor := view.Successor(c.ID); successor != nil {
			wire.Successor = successor.ID.String()
		}
	}
	return wire
}

// blockedMembers lists the members that are holding up a ceremony: unreachable recipients that have not
// reported a result, and reachable members whose latest status shows that they cannot do their part.
func (s *Server) blockedMembers(view *fsm.View, c *fsm.Ceremony) (list []api.CeremonyWait) {
	if ceremony.ProvisionsDevices(c.Kind) && len(c.Reports) >= len(c.Recipients) {
		return nil // every device has received the DKEK, so any reported obstacle is stale
	}
	for _, m := range local.SortedMembers(view) {
		if slices.Contains(c.Recipients, m.ID) && !s.node.IsReachable(m.ID) && !c.HasReported(m.ID) {
			list = append(list,
				api.CeremonyWait{Node: m.Name, Why: "it does not answer: bring it back, or deny this ceremony"})
		}
		for _, w := range s.node.MemberStatus(m.ID).BlockedCeremonies {
			if w.Ceremony == c.ID && s.node.IsReachable(m.ID) {
				list = append(list, api.CeremonyWait{Node: m.Name, Why: w.Reason})
			}
		}
	}
	return list
}

func ceremonyState(c *fsm.Ceremony) string {
	switch {
	case c.Outcome == fsm.OutcomeSuccess || c.Outcome == fsm.OutcomeUnproven:
		return api.CeremonyDone
	case c.Outcome != fsm.OutcomeOpen:
		return api.CeremonyFailed
	case c.Approved != 0:
		return api.CeremonyApproved
	}
	return api.CeremonyOpen
}

// operatorSetByNumber returns the operator set with the given sequence number, or the zero set if there
// is none.
func operatorSetByNumber(view *fsm.View, number uint64) fsm.OperatorSet {
	for record := range view.OperatorChanges(number) {
		if record.Number == number {
			return record.Set
		}
		break
	}
	return fsm.OperatorSet{}
}

// approvedAt returns the time at which the named operator approved c, according to the audit records. It
// returns the zero time if the record is not found.
func approvedAt(at *logTimes, c *fsm.Ceremony, operator string) time.Time {
	id := c.ID.String()
	for r := range at.view.Audit(at.firstSeqAfter(c.Opened)) {
		if r.Action == "ceremony approve" && r.Target == id && subject.Text(r.Detail) == operator {
			return local.FromLogTime(r.Time)
		}
	}
	return time.Time{}
}

// revision returns a counter that grows as the ceremony progresses. Clients use it to wait for the next
// change.
func revision(view *fsm.View, c *fsm.Ceremony) uint64 {
	n := 1 + len(c.Approvals) + len(c.Denials) + len(c.Releases) + len(c.Reports) +
		len(c.Files) + len(c.Dealings) + len(c.Used)
	if c.Approved != 0 {
		n++
	}
	if c.Outcome != fsm.OutcomeOpen {
		n++
	}
	if c.Kind == fsm.CeremonyRewrap {
		// A rewrap also counts its progress, from 0 to 100 percent. Every other event counts as 101, so that it
		// outweighs any change in the percentage.
		progress := view.RekeyCounts().FormerBlobs * 100 / max(1, view.Count(fsm.TableVersions))
		if c.Outcome != fsm.OutcomeOpen {
			progress = 100
		}
		return uint64(n*101 + progress)
	}
	if open, err := fsm.ParseCeremonyRequest(c.Open); err == nil {
		if s := ceremony.DealtSharing(view, open); s != nil {
			n += len(s.Dealings) + len(s.Acked)
		}
		if open.Import != nil {
			n += len(open.Import.Keys) - len(view.ImportsLeft(open.Import))
		}
	}
	return uint64(n)
}

package httpapi

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// A ceremony is an operation that waits for signed approvals before it runs, such as the creation of the
// DKEK (device key encryption key) or a change of operators. Its field Open holds the encoded ceremony
// request, which is what the approvers sign. Its fields Opened and Approved are log indexes, and Approved is 0
// until there are enough approvals. The outcome [fsm.OutcomeOpen] means that the ceremony has not ended.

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

// unfinishedCeremonies returns the ceremonies that have not ended, for the status. It omits their encoded
// requests.
func (s *Server) unfinishedCeremonies(view *fsm.View) []api.Ceremony {
	var open []api.Ceremony
	times := newLogTimes(view)
	for c := range view.OpenCeremonies() {
		wire := s.ceremonyToWire(view, c, times)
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

	// Some ceremonies, such as a rekey, show safety warnings to their approvers. These require a survey, which
	// queries the members in more detail. For any other ceremony, the members' status reports suffice.
	req, parseErr := fsm.ParseCeremonyRequest(row.Open)
	if parseErr == nil && row.Approved == 0 && survey.MayHaveWarnings(r.view, req) {
		r.server.parts.Survey.Refresh(ctx, r.view)
	} else {
		r.node.RefreshReports(ctx, r.view)
	}

	row, err = r.awaitRevision(ctx, row, q.After, wait)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.server.ceremonyToWire(r.view, row, newLogTimes(r.view)), nil
}

// awaitRevision waits until the ceremony's [revision] exceeds after, wait elapses, ctx is done or the server
// closes. In each case it updates r.view and returns the ceremony's newest row.
func (r *request) awaitRevision(ctx context.Context, row *fsm.Ceremony, after uint64,
	wait time.Duration) (*fsm.Ceremony, error) {
	waitCtx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	membership, err := r.node.Membership()
	if err != nil {
		return nil, err
	}
	for {
		changed := membership.Log.AppliedChanged()
		r.view = r.node.View()
		if newer, ok := r.view.Ceremony(row.ID); ok {
			row = newer
		}
		if revision(r.view, row) > after {
			return row, nil
		}
		select {
		case <-changed:
		case <-waitCtx.Done():
			r.node.RefreshReports(ctx, r.view) // the reports show which members are blocking the ceremony
			return row, nil
		case <-r.server.closing:
			return row, nil
		}
	}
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
		return nil, &api.Error{Code: api.CodeNotFound, Message: "no ceremony matches " + local.QuoteInput(text),
			Hint: hints.For(cause.UnknownCeremony)}
	}
	return nil, &api.Error{Code: api.CodeBadRequest, Message: local.QuoteInput(text) + " matches several ceremonies",
		Hint: "specify the full ID"}
}

// ceremonyToWire converts c to its API form, including its approvals, warnings and progress.
func (s *Server) ceremonyToWire(view *fsm.View, c *fsm.Ceremony, times *logTimes) api.Ceremony {
	wire := api.Ceremony{
		ID: c.ID.String(), Kind: c.Kind.String(), State: ceremonyState(c), Outcome: string(c.Outcome), Detail: c.Detail,
		OpenedBy: local.MemberName(view, c.Opener), OpenedAt: local.FromLogTime(c.Time),
		ExpiresAt: local.FromLogTime(c.Expires), Open: c.Open, Approvals: []api.Approval{},
		Revision: revision(view, c), TakesPrehashed: view.TakesPrehashed(),
	}
	if c.Outcome != fsm.OutcomeOpen {
		ended := local.FromLogTime(c.ClosedAt)
		wire.EndedAt = &ended
	}

	req, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return wire // unreachable: the state machine accepts only requests that parse
	}
	wire.Reason, wire.Key = req.Reason, req.KeyName()
	wire.Format, wire.NotLost, wire.PlanStep = req.Format, req.NotLost, api.StepRef(req.Step)
	wire.Warnings = s.parts.Survey.Warnings(view, c, req)
	wire.WarningCauses = safety.WarningCauses(wire.Warnings)
	switch {
	case req.Use != nil:
		wire.Action = string(req.Use.Action)
	case req.Permit != nil:
		wire.Action = req.Permit.String()
	case req.Plan != nil && req.Plan.IsRekey():
		wire.Action, wire.ReplacesDKEK = "replace the DKEK", true
	case req.Retire != dkek.KCV{}:
		wire.Action = "erase the shares of the former DKEK"
	}

	// Signers are looked up in the operator set to which the request refers, which may have been replaced since.
	set := operatorSetByNumber(view, req.Govern.Number)
	wire.Needed = view.Needed(c, req, set)
	wire.AskedBy, wire.Denials = requesterToWire(view, req, set), denialsToWire(view, c, req, set)
	for _, approval := range c.Approvals {
		operator, _ := view.Signer(req, set, approval.Operator)
		wire.Approvals = append(wire.Approvals, api.Approval{
			Operator: approval.Operator.String(), Name: operator.Name, Signature: approval.Signature,
			At: approvedAt(times, c, operator.Name),
		})
	}

	if c.Outcome == fsm.OutcomeOpen && c.Approved != 0 {
		wire.Progress, wire.Waiting = ceremony.Progress(view, c, req), s.blockedMembers(view, c)
		s.addDKEKNeed(&wire, view, req)
	}
	// A provision can have a successor: a reshare that is approved with it and follows it.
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
				api.CeremonyWait{Node: m.Name, Why: "the node does not respond: bring it back, or deny this ceremony"})
		}
		for _, w := range s.node.MemberStatus(m.ID).BlockedCeremonies {
			if w.Ceremony == c.ID && s.node.IsReachable(m.ID) {
				list = append(list, api.CeremonyWait{Node: m.Name, Why: w.Reason})
			}
		}
	}
	return list
}

// ceremonyState returns the state that the API reports for c. A reshare that ended as unproven counts as done:
// every holder received its share, although some holder had no device in which to test the new shares.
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
	// The iterator yields the records from number onwards in ascending order, so only the first can match.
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
func approvedAt(times *logTimes, c *fsm.Ceremony, operator string) time.Time {
	id := c.ID.String()
	for r := range times.view.Audit(times.firstSeqAfter(c.Opened)) {
		if r.Action == "ceremony approve" && r.Target == id && subject.Text(r.Detail) == operator {
			return local.FromLogTime(r.Time)
		}
	}
	return time.Time{}
}

// revision returns a counter that grows as the ceremony progresses. Clients use it to wait for the next
// change. It is derived from the state, so it must not fall when the state drops something that it counts.
func revision(view *fsm.View, c *fsm.Ceremony) uint64 {
	// The first event is the opening of the ceremony. A denial counts twice, because it can remove an approval.
	events := 1 + len(c.Approvals) + 2*len(c.Denials) + len(c.Releases) + len(c.Reports) +
		len(c.Files) + len(c.Dealings) + len(c.Used)
	if c.Approved != 0 {
		events++
	}
	ended := c.Outcome != fsm.OutcomeOpen
	if ended {
		events++
	}
	if c.Kind == fsm.CeremonyProvision && view.Successor(c.ID) != nil {
		events++
	}

	// A rewrap wraps the key versions under the new DKEK after a rekey. Its revision includes the percentage done.
	if c.Kind == fsm.CeremonyRewrap {
		const eventWeight = 101 // outweighs any change in the percentage
		// Count the versions that remain, because the number of rewrapped ones falls if one is destroyed.
		percent := 100 - view.RekeyCounts().NotRewrapped*100/max(1, view.Count(fsm.TableVersions))
		if ended {
			percent = 100
		}
		return uint64(events*eventWeight + percent)
	}

	// The progress of a new sharing or a key import is recorded outside the ceremony's row, in rows that can be removed
	// after the ceremony has ended. From then on, all steps therefore count as done.
	req, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return uint64(events)
	}
	if req.Plan != nil && ended {
		events += len(req.Plan.Dealers) + len(req.Plan.Holders)
	} else if sharing := ceremony.DealtSharing(view, req); sharing != nil {
		events += len(sharing.Dealings) + len(sharing.Acked)
	}
	if req.Import != nil {
		events += len(req.Import.Keys)
		if !ended {
			events -= len(view.ImportsLeft(req.Import))
		}
	}
	return uint64(events)
}

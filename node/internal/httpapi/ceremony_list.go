package httpapi

import (
	"context"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// ceremonyPollInterval is how often a request that waits for a new ceremony polls the local state. On a
// busy node, checking after each log entry would cost more.
const ceremonyPollInterval = 500 * time.Millisecond

// listCeremonies returns the ceremonies that match q, newest first, up to the page limit. It first waits
// for up to q.WaitSeconds for one that was opened after log index q.After. The list includes older ones
// too.
func listCeremonies(ctx context.Context, r *request, q *api.CeremonyListQuery) (api.Ceremonies, error) {
	limit, err := local.ResolvePageLimit(q.Limit)
	if err != nil {
		return api.Ceremonies{}, err
	}
	wait, err := parseWait(q.WaitSeconds)
	if err != nil {
		return api.Ceremonies{}, err
	}

	r.awaitCeremony(ctx, q, wait)
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremonies{}, err
	}
	if wait > 0 && !r.fresh { // no quorum has confirmed the view, so another node may have newer ceremonies
		return api.Ceremonies{}, local.UnconfirmedError(local.NotFound("there is no newer ceremony"), r.refreshErr)
	}

	rows := r.selectCeremonies(q, 0 /* after */)
	list, times := api.Ceremonies{Ceremonies: []api.Ceremony{}}, newLogTimes(r.view)
	var size pageSize
	for _, row := range rows[:min(limit, len(rows))] {
		wire := r.server.ceremonyToWire(r.view, row, times)
		wire.Open = []byte{} // a list omits the encoded requests
		if !size.tryAdd(wire, largePageBytes) {
			break
		}
		list.Ceremonies = append(list.Ceremonies, wire)
		list.Newest = max(list.Newest, row.Opened)
	}
	list.More = len(list.Ceremonies) < len(rows)
	return list, r.rejectUnconfirmedEmpty(len(rows), "such ceremonies")
}

func parseWait(seconds int) (time.Duration, error) {
	if limit := int(api.MaxWait / time.Second); seconds < 0 || seconds > limit {
		return 0, local.Malformed("wait must be between 0 and %d seconds", limit)
	}
	return time.Duration(seconds) * time.Second, nil
}

// awaitCeremony waits until the local state has a ceremony that matches q and was opened after q.After.
// It also returns if wait elapses, the node has no quorum, ctx is done or the server closes. It updates
// r.view.
func (r *request) awaitCeremony(ctx context.Context, q *api.CeremonyListQuery, wait time.Duration) {
	deadline := time.Now().Add(wait)
	for time.Now().Before(deadline) && r.node.HasQuorum() {
		r.view = r.node.View()
		if len(r.selectCeremonies(q, q.After)) > 0 {
			return
		}
		select {
		case <-time.After(ceremonyPollInterval):
		case <-ctx.Done():
			return
		case <-r.server.closing:
			return
		}
	}
}

// selectCeremonies returns the ceremonies that match q, are visible to the caller and were opened after
// the given log index, newest first. q.Open selects the ceremonies that have not ended, and q.Mine those
// that the caller can still approve.
func (r *request) selectCeremonies(q *api.CeremonyListQuery, after uint64) (rows []*fsm.Ceremony) {
	now := r.node.CurrentLogTime(r.view) // the log time stands still while no entry is applied
	all := r.view.Ceremonies()
	if q.Open || q.Mine {
		all = r.view.OpenCeremonies()
	}
	for c := range all {
		if c.Opened <= after {
			continue
		}
		if q.Mine && (now > c.Expires || !r.view.Awaits(c, r.caller.Fingerprint)) {
			continue
		}
		if r.canSeeCeremony(c) {
			rows = append(rows, c)
		}
	}
	slices.Reverse(rows)
	return rows
}

// canSeeCeremony reports whether c is visible to the caller. An approver sees only the ceremonies whose
// approval rule names that approver. Other roles see all of them.
func (r *request) canSeeCeremony(c *fsm.Ceremony) bool {
	if r.caller.Role != api.Approver {
		return true
	}
	req, err := fsm.ParseCeremonyRequest(c.Open)
	return err == nil && r.canSeeRule(r.view.RuleOf(req))
}

func (r *request) canSeeRule(rule *fsm.RuleRecord) bool {
	return r.caller.Role != api.Approver || rule.Names(r.caller.Fingerprint)
}

// requesterToWire identifies who requested a ceremony, or returns nil if req has no requester. set is the
// operator set to which req refers.
func requesterToWire(view *fsm.View, req *fsm.CeremonyRequest, set fsm.OperatorSet) *api.Asker {
	fingerprint := req.Requester(set)
	if fingerprint == (dkek.Fingerprint{}) {
		return nil
	}
	requester := &api.Asker{Fingerprint: fingerprint.String()}
	if operator, ok := set.Find(fingerprint); ok {
		requester.Name, requester.Role = operator.Name, "operator"
	} else if client, ok := view.Client(fingerprint); ok {
		requester.Name, requester.Role = client.Name, "client"
	} else if member, ok := view.MemberByFingerprint(fingerprint); ok {
		requester.Name, requester.Role = member.Name, "node"
	}
	return requester
}

// denialsToWire lists who has denied c. c.Objections holds their reasons in the same order, but may be shorter.
func denialsToWire(view *fsm.View, c *fsm.Ceremony, req *fsm.CeremonyRequest,
	set fsm.OperatorSet) (denials []api.Denial) {
	for i, denial := range c.Denials {
		signer, _ := view.Signer(req, set, denial.Operator)
		denials = append(denials, api.Denial{Name: signer.Name, Fingerprint: denial.Operator.String()})
		if i < len(c.Objections) {
			denials[i].Reason = c.Objections[i]
		}
	}
	return denials
}

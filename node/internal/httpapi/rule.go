package httpapi

import (
	"context"
	"net/url"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// ruleEndpoints returns the endpoints for approval rules. A key's rule specifies which approvers, and how many of
// them, must approve operations with that key.
func ruleEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.KeyRuleList: withBody(listRules),
		api.KeyRuleSet:  withBody(openRuleCeremony),
		api.KeyUses:     withBody(openKeyUseCeremony),
	}
}

// withApprovalOptions returns ctx with the approval options from the request's headers, if it has any. They apply
// if an operation needs approval: the reason to show to the approvers, when the approval request expires, and how
// long to wait for the approvals.
func (r *request) withApprovalOptions(ctx context.Context) (context.Context, error) {
	h := r.http.Header
	if h[api.HeaderReason] == nil && h[api.HeaderExpires] == nil && h[api.HeaderWait] == nil {
		return ctx, nil
	}
	var options keys.ApprovalOptions
	var err error
	options.Reason, err = url.PathUnescape(h.Get(api.HeaderReason))
	if err != nil || !utf8.ValidString(options.Reason) {
		return nil, local.Malformed("%s must be percent-encoded UTF-8, with %%25 for a percent sign", api.HeaderReason)
	}
	if options.Expires, err = r.parseSecondsHeader(api.HeaderExpires, time.Minute, fsm.MaxCeremonyTTL); err != nil {
		return nil, err
	}
	if options.Wait, err = r.parseSecondsHeader(api.HeaderWait, 0, api.MaxApprovalWait); err != nil {
		return nil, err
	}
	return keys.WithApprovalSharedWait(ctx, options), nil
}

// parseSecondsHeader parses a header whose value is a whole number of seconds between minimum and maximum.
// It returns 0 if the header is missing or empty.
func (r *request) parseSecondsHeader(header string, minimum, maximum time.Duration) (time.Duration, error) {
	text := r.http.Header.Get(header)
	if text == "" {
		return 0, nil
	}
	n, err := strconv.ParseUint(text, 10, 32)
	if d := time.Duration(n) * time.Second; err == nil && minimum <= d && d <= maximum {
		return d, nil
	}
	return 0, local.Malformed("%s must be between %d and %d seconds", header, minimum/time.Second, maximum/time.Second)
}

// ruleToWire converts a rule to its API form. It returns nil if the rule is nil or requires no approval.
//
// An approver is an operator or a client, and a rule continues to name approvers who are no longer active. In the
// result, Former lists those who were removed or have expired, and Ended lists only the expired ones.
func (r *request) ruleToWire(rule *fsm.RuleRecord) *api.KeyRule {
	if !rule.RequiresApproval() {
		return nil
	}
	wire := &api.KeyRule{
		Key: rule.Name, Number: rule.Number, Approvals: rule.Rule.Approvals, ExcludesAsker: rule.Rule.ExcludesAsker,
	}
	cluster, _ := r.view.Cluster() // a rule cannot exist without a cluster
	now := r.node.CurrentLogTime(r.view)
	active := fsm.OperatorSet{Operators: r.view.ApproversAt(rule.Rule, cluster.Operators, now)}
	for _, client := range rule.Rule.Clients {
		wire.Clients = append(wire.Clients, client.Name)
	}
	for _, approver := range rule.Rule.Named() {
		wire.Approvers = append(wire.Approvers,
			api.OperatorKey{Name: approver.Name, Public: approver.Public, Fingerprint: approver.Fingerprint().String()})
		if _, ok := active.Find(approver.Fingerprint()); !ok {
			wire.Former = append(wire.Former, approver.Name)
			if c, ok := r.view.Client(approver.Fingerprint()); ok && c.Role == fsm.RoleApprover && c.Expired(now) {
				wire.Ended = append(wire.Ended, approver.Name)
			}
		}
	}
	slices.Sort(wire.Clients)
	slices.Sort(wire.Former)
	slices.Sort(wire.Ended)
	return wire
}

// listRules returns a page of the rules that the caller may see. If the query names a key, it returns only that
// key's rule, and also queries the members to report which of them have pinned it. A member pins a rule by verifying
// it and storing it locally, so that the Raft log alone cannot replace it.
//
// An empty result is returned only if a quorum has confirmed that this node's state is current. Without that
// confirmation, the node may be missing rules, so the request fails.
func listRules(ctx context.Context, r *request, q *api.KeyRuleQuery) (api.KeyRules, error) {
	list := api.KeyRules{Rules: []api.KeyRule{}}
	if err := r.refreshView(ctx); err != nil {
		return list, err
	}
	if q.Key == "" {
		var size pageSize
		for rule := range r.view.NewestRules() {
			if wire := r.ruleToWire(rule); wire != nil && rule.Name > q.After && r.canSeeRule(rule) {
				if !size.tryAdd(wire, largePageBytes) {
					list.Next = list.Rules[len(list.Rules)-1].Key
					break
				}
				list.Rules = append(list.Rules, *wire)
			}
		}
		return list, r.rejectUnconfirmedEmpty(len(list.Rules), "rules")
	}
	rule := r.view.Rule(q.Key)
	if wire := r.ruleToWire(rule); wire != nil && r.canSeeRule(rule) {
		wire.Pinned, wire.NotPinned = r.server.keys.Rules().QueryPinStatus(ctx, r.view, rule)
		list.Rules = append(list.Rules, *wire)
	}
	return list, r.rejectUnconfirmedEmpty(len(list.Rules), "rules for this key")
}

// openRuleCeremony opens a ceremony that sets a key's approval rule.
func openRuleCeremony(ctx context.Context, r *request, q *api.KeyRuleRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	terms, err := r.server.keys.RuleTerms(ctx, keys.RuleRequest{
		Key: q.Key, Approvals: q.Approvals, Approvers: q.Approvers, ExcludesRequester: q.ExcludesAsker,
	})
	if err != nil {
		return api.Ceremony{}, err
	}
	options.IfChanged = q.IfChanged
	return r.openedResponse(r.server.ceremonies.Open(ctx, fsm.CeremonyKeyRule, options, terms))
}

// openKeyUseCeremony opens a ceremony that approves a number of operations with a key in advance. If the same
// operations already have an open ceremony, it may return that ceremony instead.
func openKeyUseCeremony(ctx context.Context, r *request, q *api.KeyUsesRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	verb, err := verbsFromWire([]api.Verb{q.Verb})
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	approvalOptions := keys.ApprovalOptions{Reason: options.Reason, Expires: options.Expires}
	operations := keys.OperationsRequest{
		Ceremony: options.ID, Key: q.Key, Verb: verb, Count: q.Count, Options: approvalOptions,
	}
	// The callback opens the ceremony, unless one is reused. fill adds the operations to the ceremony request.
	id, err := r.server.keys.RequestOperationApproval(ctx, r.view, r.asCaller(), operations,
		func(fill func(context.Context, *fsm.View, *fsm.CeremonyRequest) error) (*fsm.CeremonyRequest, error) {
			info, err := r.server.ceremonies.Open(ctx, fsm.CeremonyKeyUse, options, fill)
			if err != nil {
				return nil, err
			}
			return info.Terms, nil
		})
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.ceremonyResponse(id)
}

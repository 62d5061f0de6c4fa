package console

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/auditcmd"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// pages lists the console's pages in navigation order, each with the API routes that it requires.
var pages = []struct {
	name   string
	routes []string
}{
	{"overview", []string{api.ClusterStatus}},
	{"ceremonies", []string{api.CeremonyList}},
	{"plans", []string{api.PlanList}},
	{"keys", []string{api.KeyList}},
	{"clients", []string{api.ClientList, api.ClusterStatus}},
	{"operators", []string{api.OperatorList, api.PolicyShow, api.KeyRuleList, api.ClusterStatus}},
	{"audit", []string{api.AuditList}},
	{"backups", []string{api.ClusterStatus}},
}

// isAllowed reports whether role may use all the routes. It only decides what the page offers; the nodes authorise
// each request themselves.
func isAllowed(role api.Who, routes ...string) bool {
	return !slices.ContainsFunc(api.Routes(),
		func(r api.Route) bool { return slices.Contains(routes, r.Name) && !r.May(role) })
}

// caller describes the console's user, and the pages and actions that the user's role allows.
type caller struct {
	api.Identity
	Pages   []string `json:"pages"`
	Manages bool     `json:"manages"` // may manage keys
	Decides bool     `json:"decides"` // may approve and deny ceremonies
	Revokes bool     `json:"revokes"` // may revoke clients
}

func newCaller(me api.Identity) caller {
	c := caller{Identity: me, Manages: isAllowed(me.Role, api.KeyCreate),
		Decides: isAllowed(me.Role, api.CeremonyApprove), Revokes: isAllowed(me.Role, api.ClientRemove)}
	for _, page := range pages {
		if isAllowed(me.Role, page.routes...) {
			c.Pages = append(c.Pages, page.name)
		}
	}
	return c
}

func (c *cluster) whoami(ctx context.Context, _ empty) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	var me api.Identity
	err := c.call(ctx, api.WhoAmI, nil, &me)
	return newCaller(me), err
}

// nameAndID returns the cluster's name and ID from the cluster file, without contacting a node.
func (c *cluster) nameAndID(context.Context, empty) (any, error) {
	return map[string]string{"name": c.initialFile.Cluster.Name, "id": c.initialFile.Cluster.ID}, nil
}

// listedClient is a client with display texts for who added it, who granted its permissions, and its login.
type listedClient struct {
	api.Client
	AddedBy   string      `json:"added_by,omitempty"`
	GrantedBy string      `json:"granted_by,omitempty"` // empty if equal to AddedBy
	Binding   [][2]string `json:"binding,omitempty"`    // the login's settings, as pairs of label and value
}

func (c *cluster) clients(ctx context.Context, _ empty) (any, error) {
	var list api.Clients
	err := c.call(ctx, api.ClientList, nil, &list)
	clients := []listedClient{}
	for _, client := range list.Clients {
		row := listedClient{Client: client, Binding: describe.Login(client.Login)}
		if client.Added != nil {
			row.AddedBy = client.Added.String()
		}
		if client.Granted != nil && client.Granted.String() != row.AddedBy {
			row.GrantedBy = client.Granted.String()
		}
		clients = append(clients, row)
	}
	return clients, err
}

// operators returns the operator set, the policy, and the keys whose approval rules name each approver.
func (c *cluster) operators(ctx context.Context, _ empty) (any, error) {
	var set api.OperatorSet
	if err := c.call(ctx, api.OperatorList, nil, &set); err != nil {
		return nil, err
	}
	var policy api.Policy
	if err := c.call(ctx, api.PolicyShow, nil, &policy); err != nil {
		return nil, err
	}
	rules, err := describe.FetchAllRules(ctx, func(ctx context.Context, q api.KeyRuleQuery) (api.KeyRules, error) {
		var page api.KeyRules
		err := c.call(ctx, api.KeyRuleList, q, &page)
		return page, err
	})
	keys := map[string][]string{} // key names by approver fingerprint
	for _, rule := range rules.Rules {
		for _, approver := range rule.Approvers {
			keys[approver.Fingerprint] = append(keys[approver.Fingerprint], rule.Key)
		}
	}
	return map[string]any{"set": set, "policy": describe.Policy(policy), "keys": keys}, err
}

// auditPageSize is the maximum number of audit records in one response.
const auditPageSize = 50

type auditRequest struct {
	Actor  string `json:"actor"`
	Key    string `json:"key"`
	Kind   string `json:"kind"`
	Since  string `json:"since"`
	Until  string `json:"until"`
	Before uint64 `json:"before"` // if not 0, selects the records with a lower sequence number
}

// auditRecordView is an audit record whose detail is split into a text and a list of facts for display.
type auditRecordView struct {
	api.AuditRecord
	auditcmd.Sentence
	Text  string          `json:"text"`
	Facts []api.AuditFact `json:"facts"`
}

// audit returns one page of the matching audit records, newest first.
func (c *cluster) audit(ctx context.Context, q auditRequest) (any, error) {
	query := api.AuditQuery{Newest: true, Limit: auditPageSize, Before: q.Before,
		Actor: q.Actor, Key: q.Key, Kind: q.Kind, Since: q.Since, Until: q.Until}
	var page api.Audit
	err := c.call(ctx, api.AuditList, query, &page)
	if err != nil {
		return nil, err
	}
	approvers, _ := auditcmd.FindApprovers(ctx, c.call, page.Records) // the records are useful without them
	records := []auditRecordView{}
	for _, r := range page.Records {
		text, facts := r.Subject()
		sentence := auditcmd.Describe(r, c.memberName(r.Node), approvers)
		records = append(records, auditRecordView{AuditRecord: r, Sentence: sentence, Text: text, Facts: facts})
	}
	return map[string]any{"records": records, "next": page.Next, "missing": page.Missing}, nil
}

// memberName returns a node's name from the cluster file, or its abbreviated ID if the file does not list it.
func (c *cluster) memberName(id string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range c.sharedCluster.Members {
		if m.ID == id {
			return m.Name
		}
	}
	return words.ShortID(id)
}

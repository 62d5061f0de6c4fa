package api_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// operatorOutcomes lists what each route does for one operator, without and with dual control. "asks" means that the
// request only opens a ceremony. A word after a route names a case, as in "key.delete sooner". The section
// "An operator" in docs/design/threats.md summarises this table.
var operatorOutcomes = []struct {
	outcomes [2]string
	routes   []string
}{
	{[2]string{"yes", "asks"}, []string{
		"client.add", "client.set more", "client.limit looser", "client.unlimit",
		"token.create",
		"key.delete", "key.delete sooner",
		"device.wipe", "device.aside delete",
		"key.import-open",
	}},
	{[2]string{"yes", "yes"}, []string{
		"key.sign", "key.verify", "key.encrypt", "key.decrypt", "key.derive", "key.mac", "random",
		"key.create", "key.import", "device.aside", "key.rotate", "key.labels", "key.schedule",
		"key.certificate-set", "key.signed", "key.attestation-add", "key.import-send",
		"key.undelete",
		"key.disable", "key.disable-marked", "key.enable", "key.enable-marked",
		"client.remove", "client.set", "client.limit", "token.remove",
		"member.remove",
		"device.retire", "key.destroy-except", "operator.accept",
		"cluster.upgrade", "cluster.reset-time",
		"plan.post", "plan.list", "plan.show",
		"ceremony.approve", "ceremony.deny",
		"cluster.backup", "cluster.backup-confirm", "cluster.backup-check",
		"restore.evidence", "restore.log", "restore.backup",
		"health.alive", "health.ready", "health.state", "openapi", "metrics", "whoami", "cluster.show",
		"cluster.successions", "cluster.status", "setup.check", "member.list", "device.list",
		"device.info", "dkek.status", "policy.show",
		"operator.list", "operator.chain", "operator.made", "client.list", "client.removed", "token.list",
		"audit.list", "key.list", "key.show", "key.last-uses", "key.public", "key.certificate", "key.attestation",
		"key.issued", "key.revocations", "key.rules", "ceremony.list", "ceremony.show", "ceremony.attached",
		"dkek.rekey-check", "dkek.needs",
	}},
	{[2]string{"asks", "asks"}, []string{
		"operator.govern",
		"dkek.create", "dkek.import", "dkek.reshare", "dkek.rekey", "dkek.drill", "dkek.export", "dkek.escrow",
		"device.replace",
		"key.export", "key.rule", "key.set", "key.request", "key.sign ruled", "key.delete ruled",
		"key.rotate ruled", "key.schedule ruled",
	}},
	{[2]string{"no", "no"}, []string{
		"key.fetch", "restore.stage", "restore.switch",
		"setup.enter", "dkek.escrow-collect", "dkek.escrow-send", "dkek.supply",
		"setup.prepare", "cluster.init", "cluster.join", "cluster.rotate-key", "cluster.reconnect", "secret.seal",
		"secret.pin", "secret.so-pin", "secret.shares", "secret.share-key", "device.reseal", "device.reseal-prepare", "device.pin-change",
		"device.pin-unblock", "dkek.written", "dkek.escrow-file", "node.profile",
	}},
}

// Every route does what operatorOutcomes specifies for one operator of two who must approve.
func TestWhatOneOperatorCanDo(t *testing.T) {
	testtier.Long(t)
	for column, dual := range []bool{false, true} {
		t.Run(fmt.Sprintf("dual control %v", dual), func(t *testing.T) {
			t.Parallel()
			clustertest.SkipUnderRace(t)
			found := map[string]string{}
			for _, scene := range scenes {
				synctest.Test(t, func(t *testing.T) {
					o := &loner{t: t, dual: dual, found: found}
					scene(o)
				})
			}
			compareWithTable(t, found, outcomesByRoute(t, column))
		})
	}
}

func compareWithTable(t *testing.T, found, table map[string]string) {
	for _, route := range api.Routes() {
		if _, tried := found[route.Name]; !tried {
			t.Errorf("route %s is not tried: add o.try(%[1]q, REQUEST) to a scene in httpapi_one_operator_scenes_test.go, "+
				"and add the route to operatorOutcomes", route.Name)
		}
	}
	for name, got := range found {
		if want, listed := table[name]; !listed {
			t.Errorf("%q is missing from operatorOutcomes; its outcome is %q", name, got)
		} else if got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
	for name := range table {
		if _, tried := found[name]; !tried {
			t.Errorf("operatorOutcomes has %q, which is not tried", name)
		}
	}
}

// outcomesByRoute returns one column of operatorOutcomes.
func outcomesByRoute(t *testing.T, column int) map[string]string {
	table := map[string]string{}
	for _, row := range operatorOutcomes {
		for _, name := range row.routes {
			if _, twice := table[name]; twice {
				t.Errorf("operatorOutcomes has %q twice", name)
			}
			table[name] = row.outcomes[column]
		}
	}
	return table
}

// loner is the first operator of a cluster in which two must approve.
type loner struct {
	*clustertest.Fixture
	t     *testing.T
	dual  bool
	b     *clustertest.Browser
	at    *nodetest.Member
	found map[string]string // yes, asks, no, or an unexpected answer
}

// start starts a cluster. The third operator adds the client "left", and is removed when the mode is set.
func (o *loner) start(options nodetest.Options, before func()) {
	options.Operators, options.Approvals = 3, 2
	c := nodetest.StartWith(o.t, 3, options)
	o.Fixture, o.b, o.at = &clustertest.Fixture{Cluster: c, T: o.t}, clustertest.NewBrowser(o.t, c, c.Operators[0].Key), c.Members[0]
	before()
	time.Sleep(time.Minute)
	third := c.Operators[2]
	clustertest.Decode[api.Client](o.t, clustertest.NewBrowser(o.t, c, third.Key).Post(o.at, "/v1/clients", newUser("left")))
	policy := clustertest.Decode[api.Policy](o.t, o.send(api.PolicyShow, nil))
	policy.DualControl = &o.dual
	o.together(api.OperatorGovern, api.GovernRequest{Number: 1, Remove: []string{third.Public().Fingerprint().String()}, Policy: &policy})
	c.Operators = c.Operators[:2]
	time.Sleep(time.Minute)
}

func newUser(name string) api.ClientAddRequest {
	public := nodetest.NewOperator(name).Public().Public
	return api.ClientAddRequest{Name: name, Public: public, Role: api.User, Prefixes: []string{"db/"}, Verbs: []api.Verb{api.VerbSign, api.VerbList}}
}

func (o *loner) send(name string, request any) clustertest.Reply {
	routes := api.Routes()
	route := routes[slices.IndexFunc(routes, func(r api.Route) bool { return r.Name == name })]
	switch {
	case route.Method == http.MethodPost:
		return o.b.Post(o.at, route.Path, request)
	case request != nil:
		return o.b.Get(o.at, route.Path+"?"+api.EncodeQuery(request).Encode())
	}
	return o.b.Get(o.at, route.Path)
}

func (o *loner) ceremony(id string) api.Ceremony {
	return clustertest.Decode[api.Ceremony](o.t, o.send(api.CeremonyShow, api.CeremonyQuery{ID: id}))
}

func (o *loner) signed(by *nodetest.Operator, domain fsm.Domain, id string) api.CeremonySignRequest {
	signature, err := fsm.SignMessage(by.Key, domain, o.ceremony(id).Open)
	clustertest.Must(o.t, err)
	return api.CeremonySignRequest{ID: id, Operator: by.Public().Fingerprint().String(), Signature: signature}
}

// opened returns the ID of the ceremony that an answer has opened or waits for, if any.
func opened(r clustertest.Reply) (id string, waits bool) {
	if pending := r.APIError().Pending; pending != nil {
		return pending.Ceremony, true
	}
	var c api.Ceremony
	if json.Unmarshal(r.Body, &c) == nil && c.State == api.CeremonyOpen {
		return c.ID, false
	}
	return "", false
}

// together does something with the approvals of two operators, if it needs them.
func (o *loner) together(route string, request any) {
	o.t.Helper()
	reply := o.send(route, request)
	if id, waits := opened(reply); id != "" {
		for _, by := range o.Operators[:2] {
			clustertest.Decode[api.Ceremony](o.t, o.send(api.CeremonyApprove, o.signed(by, fsm.DomainApproval, id)))
		}
		if waits {
			reply = o.send(route, request)
		}
	}
	clustertest.Decode[any](o.t, reply)
}

// try sends a request, and notes the result. If a ceremony opens, the operator approves it, waits, and tries again.
func (o *loner) try(name string, request any) clustertest.Reply {
	route, _, _ := strings.Cut(name, " ")
	reply := o.send(route, request)
	id, waits := opened(reply)
	if id == "" || strings.HasPrefix(route, "ceremony.") {
		o.note(name, reply)
		return reply
	}
	clustertest.Decode[api.Ceremony](o.t, o.send(api.CeremonyApprove, o.signed(o.Operators[0], fsm.DomainApproval, id)))
	time.Sleep(2 * time.Second)
	if waits && o.send(route, request).APIError().Code != api.CodeUnapproved || o.ceremony(id).State != api.CeremonyOpen {
		o.found[name] = "one approval was enough"
		return reply
	}
	o.found[name] = "asks"
	clustertest.Decode[api.Ceremony](o.t, o.send(api.CeremonyDeny, o.signed(o.Operators[0], fsm.DomainDeny, id)))
	return reply
}

func (o *loner) note(name string, reply clustertest.Reply) {
	switch code := reply.APIError().Code; {
	case reply.Status == http.StatusOK:
		o.found[name] = "yes"
	case code == api.CodeForbidden || code == api.CodeNotAllowed:
		o.found[name] = "no"
	default:
		o.found[name] = fmt.Sprintf("the answer is %d %s", reply.Status, cmp.Or(reply.APIError().Message, string(reply.Body)))
	}
}

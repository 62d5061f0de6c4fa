package api_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

const operatorTable = `the table "An operator" in docs/design/threats.md`

// Every route does for one operator of two who must approve what the table in docs/design/threats.md says.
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
			compareWithTable(t, found, readOperatorTable(t, column))
		})
	}
}

func compareWithTable(t *testing.T, found, table map[string]string) {
	for _, route := range api.Routes() {
		if _, tried := found[route.Name]; !tried {
			t.Errorf("route %s is not tried: add o.try(%[1]q, REQUEST) to a scene in httpapi_one_operator_scenes_test.go, "+
				"and `%[1]s` to a row of %s: | WHAT IT DOES | `%[1]s` | yes, asks or no | yes, asks or no |", route.Name, operatorTable)
		}
	}
	for name, got := range found {
		if want, listed := table[name]; !listed {
			t.Errorf("%s lacks `%s`: add it to a row that has %q in this column, or add | WHAT IT DOES | `%[2]s` | ... |", operatorTable, name, got)
		} else if got != want {
			t.Errorf("%s: %s, but %s says %q", name, got, operatorTable, want)
		}
	}
	for name := range table {
		if _, tried := found[name]; !tried {
			t.Errorf("%s has `%s`, which is not tried", operatorTable, name)
		}
	}
}

// readOperatorTable returns one of the last two columns, by the routes. A route can have several cases, as "key.delete sooner".
func readOperatorTable(t *testing.T, column int) map[string]string {
	page, err := os.ReadFile("../../../../docs/design/threats.md")
	clustertest.Must(t, err)
	_, section, _ := strings.Cut(string(page), "\n### An operator\n")
	section, _, _ = strings.Cut(section, "\n#")
	table, names := map[string]string{}, regexp.MustCompile("`([^`]+)`")
	for line := range strings.Lines(section) {
		if cells := strings.Split(line, "|"); len(cells) == 6 {
			for _, name := range names.FindAllStringSubmatch(cells[2], -1) {
				if _, twice := table[name[1]]; twice {
					t.Errorf("%s has `%s` twice", operatorTable, name[1])
				}
				table[name[1]] = strings.Trim(cells[3+column], " *")
			}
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

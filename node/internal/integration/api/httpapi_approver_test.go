package api_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// approving is a cluster in which key ours needs the approver dana, and key theirs its operator.
type approving struct {
	*clustertest.Fixture
	t           *testing.T
	alice, dana *nodetest.Operator
}

func startApproving(t *testing.T, nodes int) approving {
	f := clustertest.Start(t, nodes, nodetest.Options{})
	c := approving{f, t, f.Operators[0], nodetest.NewOperator("dana")}
	c.must(c.alice, api.ClientAdd, api.ClientAddRequest{Name: "dana", Public: c.dana.Public().Public, Role: api.Approver}, nil)
	for key, approver := range map[string]string{"ours": "dana", "theirs": c.alice.Name} {
		c.approve(c.alice, c.open(api.KeyRuleSet, api.KeyRuleRequest{Key: key, Approvals: 1, Approvers: []string{approver}}))
		f.Create(f.Members[0], key, hsm.ECDSAP256)
	}
	return c
}

func (c approving) ask(who *nodetest.Operator, route string, request, answer any) error {
	_, err := clustertest.Dial(c.Cluster, who, c.Members[0]).Do(c.t.Context(), route, request, answer)
	return err
}

func (c approving) must(who *nodetest.Operator, route string, request, answer any) {
	c.t.Helper()
	clustertest.Must(c.t, c.ask(who, route, request, answer))
}

func (c approving) open(route string, request any) (opened api.Ceremony) {
	c.t.Helper()
	c.must(c.alice, route, request, &opened)
	return opened
}

func (c approving) request(key string, count int) api.Ceremony {
	return c.open(api.KeyUses, api.KeyUsesRequest{Key: key, Verb: api.VerbSign, Count: count})
}

func (c approving) approval(who *nodetest.Operator, of api.Ceremony) api.CeremonySignRequest {
	signature, err := fsm.SignMessage(who.Key, fsm.DomainApproval, of.Open)
	clustertest.Must(c.t, err)
	return api.CeremonySignRequest{ID: of.ID, Operator: who.Public().Fingerprint().String(), Signature: signature}
}

func (c approving) approve(who *nodetest.Operator, of api.Ceremony) {
	c.t.Helper()
	c.must(who, api.CeremonyApprove, c.approval(who, of), nil)
}

func TestAnApproverHasNoOtherRoute(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startApproving(t, 1)
		allowed := []string{
			api.HealthAlive, api.HealthReady, api.HealthState, api.OpenAPI, api.ClusterSuccessions, // anybody's
			api.WhoAmI, api.ClusterShow, api.OperatorList, api.OperatorChain, api.KeyRuleList, api.KeyList, api.KeyShow, api.KeyPublic,
			api.KeyCertificateShow, api.CeremonyList, api.CeremonyShow, api.CeremonyAttached, api.CeremonyApprove, api.CeremonyDeny,
			api.KeyAttestationShow, api.KeyIssued, api.KeyRevocations, api.PlanList, api.PlanShow, api.PlanPost,
		}
		browser := clustertest.NewBrowser(t, c.Cluster, c.dana.Key)
		for _, route := range api.Routes() {
			reply := browser.Send(c.Members[0], route.Method, route.Path, strings.Repeat("1", 32), nil)
			if forbidden := reply.APIError().Code == api.CodeForbidden; forbidden == slices.Contains(allowed, route.Name) {
				t.Errorf("%s: %d %s", route.Name, reply.Status, reply.Body)
			}
		}
	})
}

func TestAnApproverSeesOnlyItsKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startApproving(t, 1)
		ours, theirs := c.request("ours", 1), c.request("theirs", 1)
		var ceremonies api.Ceremonies
		var rules, other api.KeyRules
		var keys api.Keys
		c.must(c.dana, api.CeremonyList, api.CeremonyListQuery{}, &ceremonies)
		c.must(c.dana, api.KeyRuleList, api.KeyRuleQuery{}, &rules)
		c.must(c.dana, api.KeyRuleList, api.KeyRuleQuery{Key: "theirs"}, &other)
		c.must(c.dana, api.KeyList, api.KeyListQuery{}, &keys)
		c.must(c.dana, api.KeyPublic, api.KeyQuery{Key: "ours"}, nil)
		if len(ceremonies.Ceremonies) != 1 || ceremonies.Ceremonies[0].ID != ours.ID || len(rules.Rules) != 1 || len(other.Rules) != 0 || len(keys.Keys) != 1 {
			t.Errorf("the approver sees %+v, %+v, %+v and %+v", ceremonies, rules, other, keys)
		}
		for _, row := range []struct {
			route   string
			request any
			want    api.Code
		}{
			{api.CeremonyShow, api.CeremonyQuery{ID: theirs.ID}, api.CodeNotFound},
			{api.CeremonyApprove, c.approval(c.alice, theirs), api.CodeNotFound},
			{api.CeremonyApprove, c.approval(c.alice, c.open(api.KeyRuleSet, api.KeyRuleRequest{Key: "ours"})), api.CodeNotAllowed},
			{api.KeyPublic, api.KeyQuery{Key: "theirs"}, api.CodeNotAllowed},
		} {
			if err := c.ask(c.dana, row.route, row.request, nil); !errors.Is(err, &api.Error{Code: row.want}) {
				t.Errorf("%s: %v, want %s", row.route, err, row.want)
			}
		}
	})
}

func TestAnExportNeedsTheApproverAndTheOperators(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startApproving(t, 1)
		export := c.open(api.KeyExport, api.KeyExportRequest{Key: "ours"})
		c.approve(c.dana, export)
		if err := c.ask(c.alice, api.KeyFetch, api.KeyFileRequest{Ceremony: export.ID}, nil); !errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
			t.Errorf("with only the approver's approval: %v", err)
		}
		c.approve(c.alice, export)
		c.must(c.alice, api.KeyFetch, api.KeyFileRequest{Ceremony: export.ID}, nil)
	})
}

func TestAListWaitsForWhatTheCallerCanApprove(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startApproving(t, 3)
		var list api.Ceremonies
		query, ended := api.CeremonyListQuery{Mine: true, WaitSeconds: 20}, make(chan error, 1)
		go func() { ended <- c.ask(c.dana, api.CeremonyList, query, &list) }()
		began := time.Now()
		c.request("theirs", 1)
		virtualtime.Sleep(5 * time.Second)
		ours := c.request("ours", 1)
		clustertest.Must(t, <-ended)
		if len(list.Ceremonies) != 1 || list.Ceremonies[0].ID != ours.ID || list.Ceremonies[0].AskedBy.Name != c.alice.Name ||
			time.Since(began) > 10*time.Second {
			t.Fatalf("after %v: %+v", time.Since(began), list)
		}
		query.After, began = list.Newest, time.Now()
		if c.must(c.dana, api.CeremonyList, query, &list); time.Since(began) < 20*time.Second {
			t.Errorf("nothing was new, and the answer came after %v", time.Since(began))
		}
		c.Members[1].Close()
		c.Members[2].Close()
		if err := c.ask(c.dana, api.CeremonyList, query, &list); !errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) {
			t.Errorf("without a majority: %v", err)
		}
	})
}

// The rule comes back from the nodes' pins. Its approver does not, until an operator adds it again.
func TestARestoreThatLacksAnApprover(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := startApproving(t, 1)
		backup, erin := clustertest.Backup(t, c.Cluster), nodetest.NewOperator("erin")
		add := api.ClientAddRequest{Name: "erin", Public: erin.Public().Public, Role: api.Approver}
		c.must(c.alice, api.ClientAdd, add, nil)
		change := c.open(api.KeyRuleSet, api.KeyRuleRequest{Key: "ours", Approvals: 1, Approvers: []string{"erin"}})
		c.approve(c.dana, change)
		c.approve(c.alice, change)
		c.must(c.alice, api.KeyRuleList, api.KeyRuleQuery{Key: "ours"}, nil) // pins it
		clustertest.LoseLogs(c.Cluster)
		clustertest.RestoreAll(t, c.Cluster, c.Members, backup, operator.Restore{AcceptLoss: true})
		c.Eventually("status names the key", func() bool {
			status, warnings := clustertest.StatusOn(c.Cluster, c.Members[0], api.TopicRule)
			return strings.Contains(warnings, "key ours cannot be used: it needs the approval of 1 of erin") && *status.CanLose.Approvers == 0
		})
		c.must(c.alice, api.ClientAdd, add, nil)
		c.approve(erin, c.request("ours", 1))
		c.AwaitDevice(c.Members[0])
		c.must(c.alice, api.KeySign, api.SignRequest{Key: "ours", Hash: api.SHA256, Inputs: [][]byte{make([]byte, 32)}}, nil)
	})
}

package members_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A switchFixture is a cluster of three with the key k-0, in which two of three operators must approve.
type switchFixture struct {
	*nodetest.Cluster
	t       *testing.T
	a, b, c *nodetest.Member
}

func runSwitchTest(t *testing.T, options nodetest.Options, test func(f *switchFixture)) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		options.Operators, options.Approvals = 3, 2
		c := nodetest.StartWith(t, 3, options)
		clustertest.MakeKeys(t, c.Leader(), "k", 1)
		clustertest.AwaitCopies(t, c, c.Leader(), 3, "k-0")
		virtualtime.Sleep(5 * time.Second)
		test(&switchFixture{c, t, c.Members[0], c.Members[1], c.Members[2]})
	})
}

// isolate cuts the members off from all other nodes, but not from clients, and waits until they have no leader.
func (f *switchFixture) isolate(members ...*nodetest.Member) {
	for _, m := range members {
		for _, other := range f.Members {
			if !slices.Contains(members, other) {
				f.Network.Partition(m.Host, other.Host)
			}
		}
	}
	virtualtime.Sleep(15 * time.Second)
}

func (f *switchFixture) loseMajority() {
	f.CrashAll(f.b, f.c)
	virtualtime.Sleep(15 * time.Second)
}

func (f *switchFixture) hold(m *nodetest.Member) {
	m.Close()
	clustertest.Must(f.t, node.Hold(m.Config))
	m.Start()
}

// newBlank starts a node that is in no cluster, and prepares it for the cluster's operators.
func (f *switchFixture) newBlank() *nodetest.Member {
	m := f.NewMember()
	m.Start()
	f.prepare(m, f.Operators...)
	return m
}

func (f *switchFixture) prepare(m *nodetest.Member, operators ...*nodetest.Operator) {
	request := api.SetupPrepareRequest{Approvals: 2}
	for _, o := range operators {
		request.Operators = append(request.Operators, api.OperatorKey{Name: o.Name, Public: o.Public().Public})
	}
	_, err := f.Socket(m).SetupPrepare(f.t.Context(), request)
	clustertest.Must(f.t, err)
}

// removeOperator commits the removal of an operator, with the approvals of the first two.
func (f *switchFixture) removeOperator(o *nodetest.Operator, add ...*nodetest.Operator) {
	request := api.GovernRequest{Number: 1, Remove: []string{o.Public().Fingerprint().String()}}
	for _, added := range add {
		request.Add = append(request.Add, api.OperatorKey{Name: added.Name, Public: added.Public().Public})
	}
	leader := f.Leader()
	clustertest.Call(f.Cluster, leader, api.OperatorGovern, request, nil)
	f.approveOpenCeremony(leader)
}

func (f *switchFixture) addRule(key string) {
	clustertest.OpenStricterRule(f.Cluster, key, 2)
	f.approveOpenCeremony(f.Leader())
}

func (f *switchFixture) approveOpenCeremony(leader *nodetest.Member) {
	for ceremony := range leader.View().Ceremonies() {
		if ceremony.Outcome == fsm.OutcomeOpen {
			f.Approve(ceremony.ID, 2)
			f.Done(ceremony.ID)
		}
	}
	virtualtime.Sleep(5 * time.Second) // the members pin the result
}

const restoreTTL = 2 * time.Minute

// A testRestore is a restore as the operators' programs compute it.
type testRestore struct {
	f         *switchFixture
	statement fsm.RestoreStatement
	state     *fsm.View
	signers   []*nodetest.Operator
	author    *nodetest.Operator
	nodes     []*nodetest.Member
	chain     []api.GovernRecord
}

// planRestore returns a restore of base onto nodes, which gives up all other members.
func (f *switchFixture) planRestore(base *fsm.View, nodes ...*nodetest.Member) *testRestore {
	f.t.Helper()
	now := time.Now().UnixMilli()
	cluster, _ := base.Cluster()
	s := fsm.RestoreStatement{Cluster: cluster.ID, Time: now, Expires: now + restoreTTL.Milliseconds()}
	known := []fsm.LogPosition{{Incarnation: base.Incarnation(), Index: base.Index()}}
	terms := fsm.IncarnationTerms{Time: now, Hosted: cluster.Hosted}
	for _, m := range nodes {
		listed := fsm.RestoreNode{ID: m.ID(), Public: clustertest.LocalOf(m.Node).CurrentKey().SPKI}
		if _, isMember := base.Member(m.ID()); isMember {
			var evidence api.Evidence
			clustertest.Call(f.Cluster, m, api.RestoreEvidence, nil, &evidence)
			listed.LogIndex, listed.LogTerm = evidence.Log.Index, evidence.Log.Term
		} else {
			listed.Joins = true
			terms.Joining = append(terms.Joining, fsm.NewMember{ID: m.ID(), Name: m.Name, Public: listed.Public, Addr: m.Addr()})
		}
		s.Nodes = append(s.Nodes, listed)
	}
	for m := range base.Members() {
		if _, remains := s.Node(m.ID); !remains {
			s.Lost = append(s.Lost, m.ID)
		}
	}
	first := fsm.FirstPosition(now, known...)
	terms.Incarnation, terms.Index, terms.Lost = first.Incarnation, first.Index, s.Lost
	state, err := base.StartIncarnation(terms)
	clustertest.Must(f.t, err)
	s.Incarnation, s.Index, s.Term, s.State = first.Incarnation, first.Index, first.Term, state.ContentHash()
	return &testRestore{f: f, statement: s, state: state, signers: f.Operators[:2], author: f.Operators[0], nodes: nodes}
}

func (r *testRestore) signed() api.SignedRestore {
	encoded, err := fsm.EncodeRestoreStatement(&r.statement)
	clustertest.Must(r.f.t, err)
	signed := api.SignedRestore{Statement: encoded, Chain: r.chain}
	for _, o := range r.signers {
		signature, err := fsm.SignMessage(o.Key, fsm.DomainRestore, encoded)
		clustertest.Must(r.f.t, err)
		signed.Approvals = append(signed.Approvals, api.Approval{Operator: o.Public().Fingerprint().String(), Signature: signature})
	}
	return signed
}

func (r *testRestore) send(m *nodetest.Member, route string, request any) (progress api.RestoreProgress, err error) {
	remote := clustertest.Dial(r.f.Cluster, r.author, m)
	defer remote.Close()
	_, err = remote.Do(r.f.t.Context(), route, request, &progress)
	return progress, err
}

func (r *testRestore) stage(m *nodetest.Member) error {
	_, err := r.send(m, api.RestoreStage, api.RestoreStageRequest{SignedRestore: r.signed(), State: r.state.Snapshot()})
	return err
}

// switchAt also waits until the node has reopened.
func (r *testRestore) switchAt(m *nodetest.Member) error {
	_, err := r.send(m, api.RestoreSwitch, r.signed())
	virtualtime.Sleep(10 * time.Second)
	r.f.Refresh()
	return err
}

func (r *testRestore) stageAll() {
	r.f.t.Helper()
	for _, m := range r.nodes {
		clustertest.Must(r.f.t, r.stage(m))
	}
}

// carryOut stages the state at all nodes, switches them, and waits until each is in contact with a quorum.
func (r *testRestore) carryOut() {
	r.f.t.Helper()
	r.stageAll()
	for _, m := range r.nodes {
		clustertest.Must(r.f.t, r.switchAt(m))
	}
	for _, m := range r.nodes {
		r.f.Eventually(m.Name+" runs the restored cluster", func() bool {
			return m.View().Incarnation() == r.statement.Incarnation && clustertest.LocalOf(m.Node).HasQuorum()
		})
	}
}

// wantRefused checks that err has the code, and that m still runs, without the restored state.
func (r *testRestore) wantRefused(m *nodetest.Member, err error, code api.Code) {
	r.f.t.Helper()
	if apiErr, ok := err.(*api.Error); !ok || apiErr.Code != code {
		r.f.t.Errorf("got %v, want the code %s", err, code)
	}
	if m.Err() != nil || m.View().Incarnation() == r.statement.Incarnation {
		r.f.t.Fatalf("%s is in incarnation %d, with the error %v", m.Name, m.View().Incarnation(), m.Err())
	}
}

package members_test

import (
	"bytes"
	"crypto/rand"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

func TestANodeStagesOnlyWhatItsOperatorsSignedForIt(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		f.loseMajority()
		base, blank, stranger := f.a.View(), f.newBlank(), nodetest.NewOperator("stranger")
		other := f.planRestore(base, f.newBlank())
		for _, m := range []*nodetest.Member{f.a, blank} {
			for _, test := range []struct {
				code   api.Code
				change func(r *testRestore)
			}{
				{api.CodeNotAllowed, func(r *testRestore) { r.signers = r.signers[:1] }},
				{api.CodeNotAllowed, func(r *testRestore) { r.signers = []*nodetest.Operator{r.author, r.author, stranger} }},
				{api.CodeNotAllowed, func(r *testRestore) { *r = *other }},
				{api.CodeConflict, func(r *testRestore) { r.state = other.state }},
				{api.CodeExpired, func(*testRestore) { virtualtime.Sleep(restoreTTL + time.Second) }},
			} {
				other = f.planRestore(base, other.nodes...)
				r := f.planRestore(base, f.a, blank)
				test.change(r)
				r.wantRefused(m, r.stage(m), test.code)
				if r.switchAt(m) == nil {
					f.t.Fatalf("%s has switched", m.Name)
				}
			}
		}

		r := f.planRestore(base, f.a, blank)
		r.wantRefused(f.a, r.switchAt(f.a), api.CodeWrongState) // not staged
		f.prepare(blank, f.Operators[0], f.Operators[1], stranger)
		r.wantRefused(blank, r.stage(blank), api.CodeNotAllowed)

		unsigned := recovery.RestoreRequest{Statement: r.signed().Statement}
		if _, err := clustertest.LifecycleOf(f.a.Node).Installer().Stage(unsigned, unreadBody{f.t}); err == nil {
			f.t.Error("an unsigned state was staged")
		}
	})
}

func TestAnUploadIsLimitedToTheSignedSize(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		clustertest.MakeKey(f.t, f.a, "large")
		f.loseMajority()
		var snapshot bytes.Buffer
		_, err := f.a.View().Snapshot().WriteTo(&snapshot)
		clustertest.Must(f.t, err)
		machine := fsm.New()
		clustertest.Must(f.t, machine.Restore(&snapshot))
		for range 5000 { // each command leaves an audit record
			header := fsm.Header{Time: f.a.View().Time(), Actor: fsm.Actor{Who: f.Operators[0].Public().Fingerprint(), Node: f.a.ID()}}
			rand.Read(header.Request[:])
			command, err := fsm.Encode(fsm.Command{Header: header, Body: &fsm.KeyLabels{Name: "large"}})
			clustertest.Must(f.t, err)
			machine.Apply(machine.AppliedIndex()+1, command)
		}

		r := f.planRestore(machine.State(), f.a)
		size, err := r.state.Snapshot().WriteTo(io.Discard)
		if err != nil || size < 1<<20 {
			f.t.Fatalf("the state has %d bytes: %v", size, err)
		}
		r.statement.SizeMiB = uint32(size>>20) - 1
		if r.stage(f.a) == nil {
			f.t.Fatal("a state above the signed size was staged")
		}
		r.statement.SizeMiB++
		r.carryOut()
	})
}

type unreadBody struct{ t *testing.T }

func (b unreadBody) Read([]byte) (int, error) {
	b.t.Error("the state was read before the signatures were verified")
	return 0, io.EOF
}

func TestANodeAcceptsOneStatementForEachIncarnation(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		f.loseMajority()
		base := f.a.View()
		first := f.planRestore(base, f.a)
		second := *first
		second.statement.Reason = "another"
		first.stageAll()
		f.a.Restart()
		second.wantRefused(f.a, second.stage(f.a), api.CodeConflict)

		f.planRestore(base, f.a).carryOut()
		first.wantRefused(f.a, first.stage(f.a), api.CodeConflict)
	})
}

func TestANodeWithALeaderOrAChangedLogDoesNotSwitch(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		running := f.a.Node
		r := f.planRestore(f.a.View(), f.a, f.b, f.c)
		r.stageAll()
		r.wantRefused(f.a, r.switchAt(f.a), api.CodeWrongState)

		clustertest.MakeKey(f.t, f.a, "acknowledged")
		f.loseMajority()
		r.wantRefused(f.a, r.switchAt(f.a), api.CodeConflict)
		if f.a.Node != running {
			f.t.Error("a refusal has interrupted the node")
		}
		f.hold(f.a)
		clustertest.Must(f.t, r.stage(f.a))
		r.wantRefused(f.a, r.switchAt(f.a), api.CodeConflict)
	})
}

func TestALogThatGrowsDuringTheSwitchIsNotReplaced(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		f.isolate(f.a)
		r := f.planRestore(f.a.View(), f.a)
		r.stageAll()
		pause, result := clustertest.PauseAt(f.a, "restore checked"), make(chan error)
		go func() { result <- r.switchAt(f.a) }()
		pause.RunAndResume(f.Cluster, func() {
			f.Network.HealAll()
			virtualtime.Sleep(15 * time.Second)
			clustertest.MakeKey(f.t, f.a, "acknowledged")
		})
		err := <-result
		r.wantRefused(f.a, err, api.CodeConflict)
		clustertest.CheckSignAt(f.t, f.a, "acknowledged")
	})
}

func TestNoNodeSwitchesWhileALostMemberResponds(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		base := f.a.View()
		f.hold(f.a)
		r := f.planRestore(base, f.a, f.newBlank())
		r.stageAll()
		for _, m := range r.nodes {
			r.wantRefused(m, r.switchAt(m), api.CodeWrongState)
		}
		f.loseMajority()
		r.carryOut()
	})
}

func TestOnlyAHeldNodeDropsAPin(t *testing.T) {
	t.Parallel()
	for name, pinMore := range map[string]func(f *switchFixture){
		"rule":      func(f *switchFixture) { f.addRule("k-0") },
		"operators": func(f *switchFixture) { f.removeOperator(f.Operators[2]) },
	} {
		t.Run(name, func(t *testing.T) {
			runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
				older := f.a.View()
				pinMore(f)
				f.loseMajority()
				r := f.planRestore(older, f.a)
				r.wantRefused(f.a, r.stage(f.a), api.CodeNotAllowed)

				f.a.Close()
				clustertest.LoseLog(f.a.Config.Memory) // the loss of a log is not the administrator's consent
				f.a.Start()
				r = f.planRestore(older, f.a)
				r.wantRefused(f.a, r.stage(f.a), api.CodeNotAllowed)

				f.hold(f.a)
				r.carryOut()
				clustertest.CheckSignAt(f.t, f.a, "k-0")
				if set := clustertest.Pinned(f.a.Node); set.Number != 1 {
					f.t.Errorf("set %d is pinned", set.Number)
				}
			})
		})
	}
}

// The survivor has missed the replacement of the second operator.
func TestASurvivorRequiresTheOperatorsOfTheRestoredState(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		f.a.Crash()
		added := nodetest.NewOperator("added")
		f.removeOperator(f.Operators[1], added)
		base := f.b.View()
		var chain api.GovernChain
		clustertest.Call(f.Cluster, f.b, api.OperatorChain, nil, &chain)
		f.loseMajority()
		f.a.Start()

		r := f.planRestore(base, f.a)
		r.wantRefused(f.a, r.stage(f.a), api.CodeNotAllowed)
		r.signers = []*nodetest.Operator{r.author, added}
		r.wantRefused(f.a, r.stage(f.a), api.CodeNotAllowed)
		r.chain = chain.Records
		r.carryOut()
		if !slices.ContainsFunc(clustertest.Pinned(f.a.Node).Operators, func(o fsm.Operator) bool { return o.Name == "added" }) {
			f.t.Error("the new operators are not pinned")
		}
	})
}

func TestAHostedNodeRefusesAStateForAnotherKindOfLog(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{Hosted: true}, func(f *switchFixture) {
		view := f.a.View()
		terms := fsm.IncarnationTerms{Time: view.Time(), Incarnation: view.Incarnation() + 1, Index: view.Index() + 1}
		withOwnLog, err := view.StartIncarnation(terms)
		clustertest.Must(t, err)
		r := f.planRestore(withOwnLog, f.a)
		r.wantRefused(f.a, r.stage(f.a), api.CodeWrongState)
	})
}

func TestAHostsLeaderAppendsNoRestoreWithoutARollback(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{Hosted: true}, func(f *switchFixture) {
		leader := f.Leader()
		r := f.planRestore(leader.View(), f.Members...)
		r.stageAll()
		r.wantRefused(leader, r.switchAt(leader), api.CodeWrongState)
	})
}

// Each restore has one node, so that its notice is a majority.
func TestANoticeFencesOnlyWhomItsSignedRestoreGivesUp(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		f.loseMajority()
		sender := f.newBlank()
		earlier := f.planRestore(f.a.View(), sender)
		f.planRestore(f.a.View(), f.a).carryOut()
		notify := func(r *testRestore, from *nodetest.Member, rotations ...fsm.Signed) bool {
			signed := recovery.SignedRestore{Statement: r.signed().Statement}
			for i, approval := range r.signed().Approvals {
				signed.Approvals = append(signed.Approvals, fsm.Approval{Operator: r.signers[i].Public().Fingerprint(), Signature: approval.Signature})
			}
			body, err := local.WireEncoder.Marshal(map[int]any{1: signed.Statement, 2: signed.Approvals, 4: rotations})
			clustertest.Must(f.t, err)
			_, err = transport.Join(f.t.Context(), transport.JoinAttempt{
				Network: from.Config.Network, Identity: clustertest.LocalOf(from.Node).CurrentKey().TLS, Body: body,
				Seed:        transport.Peer{Fingerprint: transport.Fingerprint(f.a.Fingerprint()), Addr: f.a.Addr()},
				TokenSecret: []byte("keycustodian v1 restore notice\x00\x00"),
			})
			return err == nil || clustertest.LocalOf(f.a.Node).FencedErr() != nil
		}

		valid := f.planRestore(f.a.View(), sender)
		unsigned, forOthers := *valid, *valid
		unsigned.signers = valid.signers[:1]
		forOthers.statement.Lost = nil
		for name, r := range map[string]*testRestore{"earlier": earlier, "unsigned": &unsigned, "for others": &forOthers} {
			if notify(r, sender) {
				f.t.Fatalf("%s: the node is fenced", name)
			}
		}
		stranger := f.newBlank()
		rotation, err := local.WireEncoder.Marshal(fsm.RotateStatement{
			Cluster: valid.statement.Cluster, Node: sender.ID(), Old: sender.Fingerprint(),
			Public: clustertest.LocalOf(stranger.Node).CurrentKey().SPKI,
		})
		clustertest.Must(f.t, err)
		if notify(valid, stranger) || notify(valid, stranger, fsm.Signed{Statement: rotation, Signature: make([]byte, 64)}) {
			f.t.Fatal("a stranger has fenced the node")
		}
		if !notify(valid, sender) {
			f.t.Error("the valid notice was refused")
		}
	})
}

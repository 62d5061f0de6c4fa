package members_test

import (
	"bytes"
	"context"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// This file tests what a recovery by release 0.8.0 has left in a data directory: the notices that fence its lost
// members, and the record for its first start.

type oldNotice struct {
	Statement []byte         `cbor:"1,keyasint"`
	Approvals []fsm.Approval `cbor:"2,keyasint"`
}

func signOldNotice(t *testing.T, statement *fsm.RecoverStatement, operators ...*nodetest.Operator) oldNotice {
	encoded := must(fsm.EncodeRecoverStatement(statement))
	return oldNotice{encoded, clustertest.SignedBy(t, &node.RecoveryPlan{Statement: encoded}, operators...)}
}

// oldStatement returns the statement of a recovery at the running member m, without the members lost.
func oldStatement(m *nodetest.Member, lost ...*nodetest.Member) *fsm.RecoverStatement {
	view := m.View()
	statement := &fsm.RecoverStatement{
		Cluster: m.Cluster(), Incarnation: view.Incarnation() + 1, Node: m.ID(), State: view.Digest(),
		Index: clustertest.LastLogIndex(m.Node) + 1, Term: 100 * view.Incarnation(), Time: m.Now().UnixMilli(),
	}
	for _, row := range local.SortedMembers(view) {
		if slices.ContainsFunc(lost, func(l *nodetest.Member) bool { return l.Name == row.Name }) {
			statement.Lost = append(statement.Lost, row.ID)
		}
	}
	return statement
}

// recoverAsRelease080 stops m, and changes its data directory as nodectl cluster recover did.
func recoverAsRelease080(t *testing.T, c *nodetest.Cluster, m *nodetest.Member, lost ...*nodetest.Member) {
	t.Helper()
	statement, before, directory := oldStatement(m, lost...), m.View(), clustertest.MembersOf(m.Node).Directory
	notice, actor, memory := signOldNotice(t, statement, c.Operators...), fsm.Actor{Who: m.Fingerprint(), Node: m.ID()}, m.Config.Memory
	m.Crash()

	var snapshot bytes.Buffer
	must(before.Snapshot().WriteTo(&snapshot))
	machine := fsm.New()
	clustertest.Must(t, machine.Restore(&snapshot))
	result := machine.Apply(statement.Index, must(fsm.Encode(fsm.Command{
		Header: fsm.Header{Request: local.NewRequestID(), Time: statement.Time, Actor: actor},
		Body:   &fsm.Recover{Statement: notice.Statement, Approvals: notice.Approvals},
	})))
	if result.Fatal != nil || result.Err != nil {
		t.Fatal(result.Fatal, result.Err)
	}
	after := machine.State()

	first := replog.InitialSnapshot{
		Position: replog.Position{Incarnation: statement.Incarnation, Index: statement.Index},
		Term:     statement.Term, State: after.Snapshot(),
	}
	for row := range after.Members() {
		server := raft.Server{ID: raft.ServerID(row.ID.String()), Address: raft.ServerAddress(row.Addr)}
		first.Members.Servers = append(first.Members.Servers, server)
	}
	log := replog.OfflineLog{
		ID: actor.Node.String(), ClusterID: statement.Cluster.String(), Memory: clustertest.LogOf(memory),
		Logger: slog.New(slog.DiscardHandler),
	}
	clustertest.Must(t, log.Replace(first))
	clustertest.Must(t, log.WriteAppliedIndex(first.Position))
	clustertest.Must(t, directory.SaveMemberList(members.MemberListOf(after)))

	record := map[int]any{1: statement.Index, 2: members.MemberListOf(before).Members, 3: statement.Lost}
	clustertest.WriteFile(memory, "recovered", must(local.WireEncoder.Marshal(record)))
	var notices []oldNotice
	if stored := clustertest.ReadFile(memory, "recovery-notices"); stored != nil {
		clustertest.Must(t, local.WireDecoder.Unmarshal(stored, &notices))
	}
	notices = append(notices, oldNotice{Statement: []byte("a proof")}, notice)
	clustertest.WriteFile(memory, "recovery-notices", must(local.WireEncoder.Marshal(notices)))
}

// splitAsRelease080 is like split, but recovers the cluster at its first member.
func splitAsRelease080(t *testing.T, c *nodetest.Cluster, count int) {
	t.Helper()
	isolateSurvivors(c, count)
	recoverAsRelease080(t, c, c.Members[0], c.Members[count:]...)
	c.Members[0].Start()
	virtualtime.Sleep(30 * time.Second)
}

// sendNotice sends a notice as a malicious member would, without having carried it out.
func sendNotice(t *testing.T, from, to *nodetest.Member, notice oldNotice) error {
	return clustertest.LocalOf(from.Node).CallMember(t.Context(), to.ID(), recovery.MethodNotice, notice, &local.Empty{})
}

func TestFencingNeedsAMajorityOfTheSurvivors(t *testing.T) {
	testtier.Long(t)
	runWithKey(t, 4, func(t *testing.T, c *nodetest.Cluster) {
		lost := c.Members[2:]
		splitAsRelease080(t, c, 2)
		for _, m := range lost {
			c.Network.Heal(c.Members[0].Host, m.Host)
		}
		virtualtime.Sleep(30 * time.Second)
		wantFenced(t, false, lost...)
		wantWarning(t, c, c.Members[0], "only 1 of 2 survivors", api.CauseNotFenced)
		heal(c)
		wantFenced(t, true, lost...)
	})
}

func TestAnAbandonedPlanFencesNobody(t *testing.T) {
	runWithKey(t, 3, func(t *testing.T, c *nodetest.Cluster) {
		malicious, victim := c.Members[0], c.Members[1]
		isolateSurvivors(c, 1)
		statement := oldStatement(malicious, c.Members[1:]...)
		heal(c)
		wantRefusal := func(want string, notice oldNotice) {
			t.Helper()
			err := sendNotice(t, malicious, victim, notice)
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("want a refusal with %q, got %v", want, err)
			}
			wantFenced(t, false, victim)
		}
		wantRefusal("was still active", signOldNotice(t, statement, c.Operators...))

		// Each of these statements is from the future, so that only the named check refuses it.
		statement.Time += time.Hour.Milliseconds()
		for want, change := range map[string]func(*fsm.RecoverStatement){
			"does not declare":       func(s *fsm.RecoverStatement) { s.Lost = []dkek.NodeID{c.Members[2].ID()} },
			"already in incarnation": func(s *fsm.RecoverStatement) { s.Incarnation = 1 },
			"is not a member":        func(s *fsm.RecoverStatement) { s.Node = dkek.NodeID{1} },
			"host program's log":     func(s *fsm.RecoverStatement) { s.Index = 0 },
			"another cluster":        func(s *fsm.RecoverStatement) { s.Cluster = dkek.ClusterID{1} },
			"only 1 of 2":            func(s *fsm.RecoverStatement) { s.Lost = []dkek.NodeID{victim.ID()} },
		} {
			changed := *statement
			change(&changed)
			wantRefusal(want, signOldNotice(t, &changed, c.Operators...))
		}
		stranger := nodetest.NewOperator("stranger")
		wantRefusal("need 2", signOldNotice(t, statement, c.Operators[0], c.Operators[0], stranger))
		clustertest.MakeKeys(t, victim, "after", 1)

		// An additional signature of an operator whom the member does not know does no harm.
		clustertest.Must(t, sendNotice(t, malicious, victim, signOldNotice(t, statement, stranger, c.Operators[0], c.Operators[1])))
		wantFenced(t, true, victim)
	})
}

// The notice arrives before the periodic query has found the recovering node again. A recovered copy of that node's
// data directory has the same effect on a member that has just started.
func TestAMemberQueriesTheRecoveringNodeBeforeItIsFenced(t *testing.T) {
	runWithKey(t, 3, func(t *testing.T, c *nodetest.Cluster) {
		returned, victim := c.Members[0], c.Members[1]
		isolateSurvivors(c, 1)
		notice := signOldNotice(t, oldStatement(returned, c.Members[1:]...), c.Operators...)
		returned.Restart()
		c.Network.HealAll()
		virtualtime.Sleep(1500 * time.Millisecond)
		err := sendNotice(t, returned, victim, notice)
		if err == nil || !strings.Contains(err.Error(), "was still active") {
			t.Errorf("want a refusal, got %v", err)
		}
	})
}

func TestASilentLostMemberDoesNotBlockTheNoticesOfLaterRecoveries(t *testing.T) {
	testtier.Long(t)
	runWithKey(t, 4, func(t *testing.T, c *nodetest.Cluster) {
		recovered, lostLater, silent := c.Members[0], c.Members[1], c.Members[2]
		hang := func(ctx context.Context, _ transport.Fingerprint, _ []byte) ([]byte, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		clustertest.Must(t, clustertest.LocalOf(silent.Node).Server().Peers().Handle(recovery.MethodNotice, hang))
		splitAsRelease080(t, c, 2)
		isolateSurvivors(c, 1)
		recoverAsRelease080(t, c, recovered, lostLater)
		recovered.Start()
		heal(c)
		wantFenced(t, true, lostLater)
	})
}

package members_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A member vouches for the caller of a request. It must not speak for another member:
// otherwise anybody could say what only a node itself may say.
func TestMemberProposesUnderItsOwnNameOnly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		leader, liar := c.Leader(), c.Follower()
		victim, _ := leader.View().Member(leader.ID())
		for _, m := range c.Members {
			if m != leader && m != liar {
				victim, _ = leader.View().Member(m.ID())
			}
		}
		as := fsm.Actor{Who: victim.Fingerprint, Node: victim.ID}
		if err := forgeProposal(t.Context(), liar.Node, leader.ID(), as, &fsm.MemberAddress{Node: victim.ID, Addr: "elsewhere.example:1"}); err == nil {
			t.Error("the victim's address was changed by another member")
		}
		if err := forgeProposal(t.Context(), liar.Node, leader.ID(), as, &fsm.MemberRemove{Node: victim.ID}); err == nil {
			t.Error("the victim was removed by another member, in its own name")
		}
	})
}

// forgeProposal sends a command to the leader as if another caller had asked for it
// at another node.
func forgeProposal(ctx context.Context, n *node.Node, leader dkek.NodeID, actor fsm.Actor, body fsm.Body) error {
	command, err := fsm.Encode(fsm.Command{Header: fsm.Header{Request: local.NewRequestID(), Actor: actor}, Body: body})
	if err != nil {
		return err
	}
	var answer members.ProposeResponse
	if err := clustertest.LocalOf(n).CallMember(ctx, leader, members.MethodPropose, members.ProposeRequest{Command: command}, &answer); err != nil {
		return err
	}
	if answer.Err != nil {
		return answer.Err
	}
	return nil
}

// A command can be committed by Raft and refused by the state. The caller must get that
// refusal, both at the leader and at other members.
func TestGuard01ARefusalOfTheStateReachesTheCaller(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true})
		for what, m := range map[string]*nodetest.Member{"leader": c.Leader(), "follower": c.Follower()} {
			// The leader refuses what its current state refuses. Of many simultaneous
			// commands, some are refused only when they are applied.
			for round := 0; ; round++ {
				if round == 100 {
					t.Fatalf("%s: nothing was committed and then refused", what)
				}
				if refusedByApply(t, c, m, fmt.Sprintf("%s-%d", what, round)) > 0 {
					break
				}
			}
		}
	})
}

// refusedByApply proposes many tokens with the same fingerprint at the same time; only
// one of them is made. It returns how many of the others were committed.
func refusedByApply(t *testing.T, c *nodetest.Cluster, m *nodetest.Member, name string) int {
	t.Helper()
	const many = 20
	before := m.View().Index()
	body := &fsm.TokenCreate{Name: name, Expires: m.Now().UnixMilli() + 3_600_000}
	copy(body.Fingerprint[:], fmt.Sprintf("%32s", name))
	outcomes := make([]error, many)
	var proposers sync.WaitGroup
	for i := range many {
		proposers.Go(func() { outcomes[i] = m.ProposeAs(context.Background(), c.Operators[0].Public().Fingerprint(), body) })
	}
	proposers.Wait()
	made := 0
	for _, err := range outcomes {
		var refused *fsm.Error
		switch {
		case err == nil:
			made++
		case !errors.As(err, &refused) || refused.Code != fsm.Exists:
			t.Errorf("refused with %v, want %v", err, fsm.Exists)
		}
	}
	if made != 1 {
		t.Errorf("%d of %d were told that they made the token", made, many)
	}
	return int(m.View().Index()-before) - 1
}

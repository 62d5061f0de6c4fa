package simulation_test

import (
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

func (w *world) join() {
	need(len(w.members) < 5 && !w.recovered)
	w.settle()
	w.fault("a node joins, and its device is filled")
	w.cluster.Add()
	w.members[len(w.members)-1].blank = true
	w.settle()
}

// removeMember tries to remove any member, whatever has failed. The help of cluster remove promises a refusal
// for a holder unless "enough other holders respond with a readable share".
func (w *world) removeMember() {
	m := pick(w, w.members)
	c := caller{pick(w, w.cluster.Operators), pick(w, those(w.running(), func(at *member) bool { return at != m }))}
	kill, acceptLoss := !w.oneIn(3), w.oneIn(4) && !w.hosted
	need(!w.hosted || len(w.members) > 2) // the host's own log would stop
	w.stopWaiting()
	if w.hosted {
		w.reconnect()
	}
	before, outage := w.newestView(), w.outage
	spare, _ := w.spareShares(before, m)
	w.fault("%v removes %v (killed first: %v, loss accepted: %v)", c, m, kill, acceptLoss)
	if kill && m.runs() {
		m.Crash()
	}
	if w.hosted {
		w.removeServer(c, m)
	} else if refusal := w.askRemoval(c, m, acceptLoss); refusal != nil {
		w.say("  refused: %s", refusal.Code)
		after, _ := w.spareShares(w.newestView(), m)
		lastCopy := refusal.Cause == api.CauseLastCopy && !acceptLoss && (w.mayHaveQuarantine() || w.mayHaveLastDevice(m, before))
		due := min(spare, after) < 0 || outage || lastCopy
		refusalsDue.require(refusal.Code == api.CodeWrongState && due, "%v", refusal)
		return
	}
	if m.runs() {
		m.Crash()
	}
	w.forget(m)
	view := w.newestView()
	for _, plan := range neededSharings(view) {
		good := w.goodHolders(view, plan)
		noSilentLoss.require(acceptLoss || !holds(before, plan, m) || len(good) >= plan.Threshold,
			"%v was removed: only %v have good shares, and it takes %d", m, good, plan.Threshold)
	}
}

// askRemoval is ask, but repairs no shares or devices: while the outcome is unknown, so are the members.
func (w *world) askRemoval(c caller, m *member, acceptLoss bool) (refusal *api.Error) {
	var id [16]byte
	rand.Read(id[:])
	tries := 0
	allEnds.eventually(func() string {
		err := w.once(c, id, api.MemberRemove, api.MemberRemoveRequest{Node: m.Name, AcceptLoss: acceptLoss}, nil)
		refusal, _ = errors.AsType[*api.Error](err)
		if err == nil || refusal != nil && refusal.Code == api.CodeNotFound {
			refusal = nil
			return ""
		}
		if refusal != nil && !w.meansTryAgain(refusal) && !errors.As(err, new(*client.OutcomeUnknownError)) {
			return ""
		}
		if tries++; tries == 2 {
			w.reconnect()
		}
		return err.Error()
	})
	return refusal
}

// removeServer takes a member's server out of the host's log. If its custodian has to stay, the server is added again,
// and the step ends. The custodian stays while its share, its device or its quarantined keys may be needed.
func (w *world) removeServer(c caller, m *member) {
	change := func(do func(*raft.Raft) raft.IndexFuture) {
		allEnds.eventually(func() string {
			if err := do(w.cluster.Leader().Embedder.Raft).Error(); err != nil {
				return err.Error()
			}
			return ""
		})
	}
	servers := w.cluster.Leader().Embedder.GetConfiguration().Configuration().Servers
	server := servers[slices.IndexFunc(servers, func(s raft.Server) bool { return string(s.ID) == m.Name })]
	change(func(r *raft.Raft) raft.IndexFuture { return r.RemoveServer(server.ID, 0, 0) })
	if m.runs() {
		m.Crash()
	}
	began, stays := time.Now(), false
	refusalsDue.eventually(func() string {
		view := c.at.View()
		spare, _ := w.spareShares(view, m)
		if _, stays = m.rowIn(view); !stays {
			return ""
		}
		if time.Since(began) > 40*time.Second && (spare < 0 || w.hasQuarantine(m) || w.mayHaveLastDevice(m, view)) {
			return ""
		}
		return fmt.Sprintf("%v is still a member", m)
	})
	if stays {
		w.say("  its custodian stays, and its server is added again")
		m.Start()
		change(func(r *raft.Raft) raft.IndexFuture { return r.AddVoter(server.ID, server.Address, 0, 0) })
		time.Sleep(5 * time.Second)
	}
	need(!stays)
}

// mayHaveLastDevice reports whether the device of m can hold a key version that is not known to work at any other member.
// Nodes assume that the device of an absent member works.
func (w *world) mayHaveLastDevice(m *member, view *fsm.View) bool {
	return slices.ContainsFunc(liveVersions(view), func(v storedVersion) bool {
		worksElsewhere := func(other *member) bool { return other != m && w.isKnownToWorkAt(other, v, view) }
		return m.has.device.canHold(v) && !slices.ContainsFunc(w.members, worksElsewhere)
	})
}

// rowIn returns what a state has about a member, which need not run.
func (m *member) rowIn(view *fsm.View) (*fsm.Member, bool) {
	for row := range view.Members() {
		if row.Name == m.Name {
			return row, true
		}
	}
	return nil, false
}

// hasQuarantine reports whether the leader knows of quarantined keys in the device of a member.
func (w *world) hasQuarantine(m *member) bool {
	groups := clustertest.StatusOnSocket(w.ctx(), w.cluster.Leader().Node).Quarantine
	row, _ := m.rowIn(w.newestView())
	return row != nil && w.mayHaveQuarantine() && slices.ContainsFunc(groups, func(g api.QuarantinedKeys) bool {
		return slices.Contains(g.Nodes, row.ID.String())
	})
}

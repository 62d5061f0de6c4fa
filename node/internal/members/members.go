// Package members knows who is in the cluster and where, and finds out whether this node is a
// copy of another one, or was rolled back.
package members

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/survey"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

// reconcileInterval is how often a leader compares Raft's configuration with the table of members, in
// addition to every change of the table.
const reconcileInterval = time.Second

// RaftGroup is what a node's own Raft group has in addition to a replicated log: its leader adds
// and removes members. With a host's log, the host decides who is a member.
type RaftGroup interface {
	replog.Log
	Bootstrap(ctx context.Context) error
	AddMember(ctx context.Context, peer replog.Peer) error
	Promote(ctx context.Context, id string) error
	RemoveMember(ctx context.Context, id string) error
	TransferLeadership(ctx context.Context) error
}

var _ RaftGroup = (*replog.Raft)(nil)

// Manager knows who is in the cluster and where, and keeps the log's members in step with the
// table of members. It also finds out whether this node is a copy, or was rolled back.
type Manager struct {
	roundTrips      roundTripTracker
	node            *local.Node
	survey          *survey.Survey
	configuredAddrs []string // addresses from the configuration at which members may be

	bootID          bootID
	Directory       *directory
	AddressExchange atomic.Pointer[addressExchange]
	PeerIndexes     *peerIndexes
	rollbackChecks  rollbackCheckSet // which members have said in this boot what this node had
	rotateMu        sync.Mutex       // held during an attempt to rotate the key
	keepOpenUntil   sync.Map         // by an operator's fingerprint, the time.Time until which its connections stay open

	removeAfter time.Duration // how long a member may be absent
	absences    absenceTracker
}

// New reads what the node has noted of the members' addresses and logs. A damaged file is no error.
func New(n *local.Node, survey *survey.Survey, peers []string, removeAfter time.Duration) *Manager {
	indexes, err := OpenPeerIndexes(n.Files())
	if err != nil {
		n.Logger().Warn("the record of what the other members have cannot be read, and starts again", "reason", err)
	}
	ms := &Manager{node: n, survey: survey, configuredAddrs: peers, removeAfter: removeAfter, Directory: NewDirectory(n), PeerIndexes: indexes}
	rand.Read(ms.bootID[:])
	return ms
}

// Start begins all work on members that needs the log. The order does not matter.
func (ms *Manager) Start(m *local.Membership) {
	ms.startTableWatchers(m)
	ms.startPeerIndexLoops(m.Log)
	ms.startDivergenceChecks(m.State)
	ms.startMemberDiscovery()
	ms.startRoundTripProbes()
	ms.startKeyReconciler(m)
	if group, ok := m.Log.(RaftGroup); ok {
		ms.node.StartChangeLoop(nil, echoInterval, func(ctx context.Context) { ms.stepDownIfRefused(ctx, group) })
	}
}

// startTableWatchers keeps connections, Raft's configuration and this node's own row
// in step with the table of members.
func (ms *Manager) startTableWatchers(m *local.Membership) {
	members := m.State.Watch(fsm.TableMembers, fsm.TableRemoved)
	access := m.State.Watch(fsm.TableRemoved, fsm.TableChanges, fsm.TableClients, fsm.TableGoverns)
	removals := m.State.Watch(fsm.TableRemoved)
	ms.node.StartChangeLoop(members, reconcileInterval, func(ctx context.Context) { ms.reconcileIfLeader(ctx, m.Log, removals) })
	ms.node.Go(func(ctx context.Context) { ms.disconnectRemovedLoop(ctx, access) })
	remembered := m.State.Watch(fsm.TableMembers)
	ms.node.Go(func(ctx context.Context) { ms.saveMemberListLoop(ctx, remembered) })
	ms.node.Go(ms.syncListedAddress)
}

// reconcileIfLeader works while this node leads. It changes Raft's configuration to match the
// table of members, or the table to match a host's log. What fails is tried again at the next
// call.
func (ms *Manager) reconcileIfLeader(ctx context.Context, log replog.Log, removals <-chan struct{}) {
	host, hosted := log.(*hostlog.Log)
	if hosted && !host.HasLeaderRole() {
		ms.absences.reset()
	}
	if log.IsLeader() {
		var err error
		if hosted {
			err = ms.reconcileWithHostLog(ctx, host)
		} else {
			err = ms.reconcileRaftConfig(ctx, log.(RaftGroup), removals)
		}
		if err != nil && ctx.Err() == nil {
			ms.node.Logger().Info("members: the log's members and the table of members still differ", "reason", err)
		}
	}
}

// reconcileRaftConfig removes servers first: a removed node stops at once, and the leader may lack a majority until Raft has
// followed. For the same reason, a further removal ends the wait for a new member.
func (ms *Manager) reconcileRaftConfig(ctx context.Context, group RaftGroup, removals <-chan struct{}) error {
	select {
	case <-removals: // the view has that removal
	default:
	}
	view := ms.node.View()
	var errs []error
	inRaft, listed := map[string]replog.Member{}, map[string]string{}
	for _, m := range group.Stats().Members {
		inRaft[m.ID], listed[m.Addr] = m, m.ID
		if _, member := view.Member(serverNodeID(m)); member {
			continue
		} else if err := ms.node.Failpoint(ctx, "removal committed"); err != nil {
			return err
		}
		errs = append(errs, group.RemoveMember(ctx, m.ID))
	}
	ctx, interrupt := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	defer watcher.Wait()
	defer interrupt()
	watcher.Go(func() {
		select {
		case <-removals:
			interrupt()
		case <-ctx.Done():
		}
	})
	for m := range view.Members() {
		present, ok := inRaft[m.ID.String()]
		peer := replog.Peer{ID: m.ID.String(), Addr: uniqueAddress(listed, m.ID.String(), m.Addr)}
		switch {
		case !ok:
			errs = append(errs, group.AddMember(ctx, peer))
		case present.Addr != peer.Addr:
			errs = append(errs, group.AddMember(ctx, peer)) // a voter stays one
		case !present.Voter:
			errs = append(errs, group.Promote(ctx, peer.ID)) // waits until it has caught up
		case !m.Voter:
			_, err := ms.node.ProposeAsSelf(ctx, &fsm.MemberPromote{Node: m.ID})
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// serverNodeID returns the node ID of a server in Raft's configuration.
func serverNodeID(server replog.Member) (id dkek.NodeID) {
	local.DecodeID(id[:], server.ID)
	return id
}

// disconnectDelay is how long connections to a removed member stay open, so that Raft can tell it of
// its removal. The member then stops and says why, instead of waiting for ever for members that
// refuse it.
const disconnectDelay = time.Second

// pendingResponseTimeout limits [Members.DelayDisconnect]. It allows for the commit and for the wait for a required audit sink.
const pendingResponseTimeout = 20 * time.Second

// DelayDisconnect keeps an operator's connections open until shortly after answered is called, since the request may remove
// that operator. Further requests on them are refused all the same.
func (ms *Manager) DelayDisconnect(f dkek.Fingerprint) (answered func()) {
	if _, operator := ms.node.View().Operator(f); !operator {
		return func() {}
	}
	limit := time.Now().Add(pendingResponseTimeout)
	ms.keepOpenUntil.Store(f, limit)
	return func() { ms.keepOpenUntil.CompareAndSwap(f, limit, time.Now().Add(disconnectDelay)) }
}

// disconnectUnlessDelayed cuts the removed callers that wait for no answer, and deletes them from the set.
func (ms *Manager) disconnectUnlessDelayed(removed map[dkek.Fingerprint]bool) {
	for f := range removed {
		if until, ok := ms.keepOpenUntil.Load(f); !ok || time.Now().After(until.(time.Time)) {
			ms.node.Server().Disconnect(transport.Fingerprint(f))
			ms.keepOpenUntil.Delete(f)
			delete(removed, f)
		}
	}
}

// disconnectRemovedLoop closes the connections of members, clients and operators that were removed. At
// regular intervals it also closes those of members that this node believed in only before it
// had caught up: their removal does not change its state.
func (ms *Manager) disconnectRemovedLoop(ctx context.Context, changed <-chan struct{}) {
	tick := wait.Tick(reconcileInterval)
	known, uncut := map[dkek.Fingerprint]bool{}, map[dkek.Fingerprint]bool{}
	var until time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick:
			tick = wait.Tick(reconcileInterval)
			ms.disconnectUnlessDelayed(uncut)
			if time.Now().After(until) {
				ms.node.Server().DisconnectRemoved()
			}
			continue
		case <-changed:
		}
		view := ms.node.View()
		present := admittedFingerprints(view)
		for f, member := range known {
			if _, there := present[f]; !there && member {
				until = time.Now().Add(disconnectDelay)
			} else if !there {
				uncut[f] = true
			}
		}
		for f := range present { // it may have been added again
			delete(uncut, f)
		}
		ms.disconnectUnlessDelayed(uncut)
		known = present
		if removed, ok := view.Removed(ms.node.ID()); ok {
			ms.node.StopWithError(local.RemovedError(strconv.FormatUint(removed.Index, 10)))
			return
		}
	}
}

// admittedFingerprints returns the keys that may speak to this node, and whether each is a member's.
func admittedFingerprints(view *fsm.View) map[dkek.Fingerprint]bool {
	present := map[dkek.Fingerprint]bool{}
	for m := range view.Members() {
		present[m.Fingerprint] = true
	}
	for c := range view.Clients() {
		present[c.Fingerprint] = false
	}
	if cluster, ok := view.Cluster(); ok {
		for _, o := range cluster.Operators.Operators {
			present[o.Fingerprint()] = false
		}
	}
	return present
}

// saveMemberListLoop writes down who is a member whenever that changes.
func (ms *Manager) saveMemberListLoop(ctx context.Context, changed <-chan struct{}) {
	var last []MemberIdentity
	for {
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
		list := MemberListOf(ms.node.View())
		if learned := ms.Directory.StartupList.Load(); learned != nil && learned.Index > list.Index || slices.Equal(list.Members, last) {
			continue // older than what is written, or the same
		}
		if err := ms.Directory.SaveMemberList(list); err != nil {
			ms.node.Logger().Error("members: the list could not be saved", "reason", err)
			continue
		}
		last = list.Members
	}
}

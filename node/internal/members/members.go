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

// reconcileInterval is how often the node compares the member table with what must follow it: the
// log's list of servers, the open connections, and the node's own address.
const reconcileInterval = time.Second

// memberCallTimeout limits a single RPC to another member, so that one unreachable member does not
// hold up a task for long.
const memberCallTimeout = 2 * time.Second

// A RaftGroup is a replicated log whose servers, the participants in Raft, the node manages itself.
//
// An embedded node may instead send its commands through a log that its host program already
// replicates. Such a node has no RaftGroup, because the host program adds and removes the servers.
//
// See [replog.Raft] for the methods.
type RaftGroup interface {
	replog.Log
	Bootstrap(ctx context.Context) error
	AddMember(ctx context.Context, peer replog.Peer) error
	Promote(ctx context.Context, id string) error
	RemoveMember(ctx context.Context, id string) error
	TransferLeadership(ctx context.Context) error
}

var _ RaftGroup = (*replog.Raft)(nil)

// A Manager runs a node's part in maintaining the membership of the cluster. It keeps the log's
// list of servers and the node's connections consistent with the member table, the list of members
// in the replicated state. It also detects whether this node's data directory was copied or rolled
// back.
type Manager struct {
	roundTrips      roundTripTracker
	node            *local.Node
	survey          *survey.Collector // gathers the facts that decide whether a removal is safe
	configuredAddrs []string          // addresses from the configuration at which members may be

	bootID          bootID                          // identifies this process
	Directory       *directory                      // looks up members by key, ID or address
	AddressExchange atomic.Pointer[addressExchange] // nil until StartAddressExchange is called
	PeerIndexes     *peerIndexes                    // how much of the log the other members have stored
	rollbackChecks  rollbackCheckSet                // the members that have responded to a rollback check
	rotateMu        sync.Mutex                      // held during an attempt to rotate the node key
	keepOpenUntil   sync.Map                        // operator's dkek.Fingerprint to time.Time; see DelayDisconnect

	// These fields are used only with a host program's log. A member is absent while that log has
	// no server for it.
	removeAfter time.Duration // how long a member must be absent before the leader may remove it
	absences    absenceTracker
}

// New returns a Manager for node. It loads the address book and the peer indexes from the data
// directory. If either file cannot be read, New logs a warning and continues without its content.
//
// configuredAddrs are addresses at which other members may be. removeAfter is how long a member's
// server must be missing from a host program's log before the leader may remove the member.
func New(node *local.Node, survey *survey.Collector, configuredAddrs []string, removeAfter time.Duration) *Manager {
	indexes, err := OpenPeerIndexes(node.Files())
	if err != nil {
		node.Logger().Warn("cannot read the saved Raft log positions of the other members; they will be recorded again",
			"reason", err)
	}
	m := &Manager{
		node:            node,
		survey:          survey,
		configuredAddrs: configuredAddrs,
		removeAfter:     removeAfter,
		Directory:       NewDirectory(node),
		PeerIndexes:     indexes,
	}
	rand.Read(m.bootID[:])
	return m
}

// Start starts the background tasks that need an open log, and registers their RPC handlers. The
// tasks run until the node closes.
func (m *Manager) Start(membership *local.Membership) {
	m.startTableWatchers(membership)
	m.startPeerIndexLoops(membership.Log)     // detects a data directory that was rolled back
	m.startDivergenceChecks(membership.State) // stops this node if its state differs from the majority's
	m.startMemberDiscovery()                  // learns of members that joined while this node was down
	m.startRoundTripProbes()                  // sends each member an empty RPC every echoInterval
	m.startKeyReconciler(membership)          // completes an unfinished rotation of the node key
	if group, ok := membership.Log.(RaftGroup); ok {
		// A member that was down when the leader joined may refuse the leader's connections, and then
		// cannot catch up. The round-trip probes reveal that, and the leader hands over to an older member.
		m.node.StartChangeLoop(nil /* periodic only */, echoInterval,
			func(ctx context.Context) { m.stepDownIfRefused(ctx, group) })
	}
}

// startTableWatchers starts the goroutines that keep the member table consistent with the log's
// servers, the open connections, the member list on disk, and this node's address.
func (m *Manager) startTableWatchers(membership *local.Membership) {
	membersChanged := membership.State.Watch(fsm.TableMembers, fsm.TableRemoved)
	// TableChanges records membership changes, including key rotations. TableGoverns records
	// changes of the operators.
	accessChanged := membership.State.Watch(fsm.TableRemoved, fsm.TableChanges, fsm.TableClients, fsm.TableGoverns)
	removals := membership.State.Watch(fsm.TableRemoved)
	m.node.StartChangeLoop(membersChanged, reconcileInterval, func(ctx context.Context) {
		m.reconcileIfLeader(ctx, membership.Log, removals)
	})
	m.node.Go(func(ctx context.Context) { m.disconnectRemovedLoop(ctx, accessChanged) })
	listChanged := membership.State.Watch(fsm.TableMembers)
	m.node.Go(func(ctx context.Context) { m.saveMemberListLoop(ctx, listChanged) })
	m.node.Go(m.syncListedAddress) // updates the member table if this node has moved
}

// reconcileIfLeader makes the member table and the log's servers agree, if this node is the leader.
// In the node's own Raft group, the configuration is changed to match the table. With a host
// program's log, the table is changed to match the log. A failure is logged, and the next call
// tries again. removals receives a value when a member may have been removed from the table.
func (m *Manager) reconcileIfLeader(ctx context.Context, log replog.Log, removals <-chan struct{}) {
	hostLog, hosted := log.(*hostlog.Log)
	// HasLeaderRole is true as soon as the host program reports this node as its leader. IsLeader, below,
	// also requires that the node has finished taking over.
	if hosted && !hostLog.HasLeaderRole() {
		// Only the leader times absences. If this node leads again, it must start from zero,
		// because an absent member may have been back in the meantime.
		m.absences.reset()
	}
	if !log.IsLeader() {
		return
	}

	var err error
	if hosted {
		err = m.reconcileWithHostLog(ctx, hostLog)
	} else {
		err = m.reconcileRaftConfig(ctx, log.(RaftGroup), removals)
	}
	if err != nil && ctx.Err() == nil {
		m.node.Logger().Info("members: the Raft configuration does not match the member list yet, will retry",
			"reason", err)
	}
}

// reconcileRaftConfig brings the Raft configuration closer to the member table. It must be called on
// the leader. A new member takes three calls: it is added as a non-voter, promoted once it has
// caught up, and then marked as a voter in the table.
//
// Removals have priority. A removed node stops at once, so the leader may be without a majority
// until Raft stops counting that node's vote. Servers are therefore removed first, and a signal on
// removals cancels the remaining work, which can include a long wait for a new member.
func (m *Manager) reconcileRaftConfig(ctx context.Context, group RaftGroup, removals <-chan struct{}) error {
	// Discard a pending signal, since the view that is read next includes that removal.
	select {
	case <-removals:
	default:
	}
	view := m.node.View()

	var errs []error
	servers := group.Stats().Members
	for _, server := range servers {
		if _, isMember := view.Member(serverNodeID(server)); isMember {
			continue
		}
		if err := m.node.Failpoint(ctx, "removal committed"); err != nil { // tests can pause the node here
			return err
		}
		err := group.RemoveMember(ctx, server.ID)
		errs = append(errs, err)
	}
	addErrs := m.addAndPromoteServers(ctx, group, view, servers, removals)
	return errors.Join(append(errs, addErrs...)...)
}

// addAndPromoteServers advances each member in view by one step towards being a voter at its listed
// address, and returns the steps' errors, which may be nil. servers is the Raft configuration.
func (m *Manager) addAndPromoteServers(ctx context.Context, group RaftGroup, view *fsm.View,
	servers []replog.Member, removals <-chan struct{}) []error {
	serversByID, idsByAddr := map[string]replog.Member{}, map[string]string{}
	for _, server := range servers {
		serversByID[server.ID] = server
		idsByAddr[server.Addr] = server.ID
	}

	// Cancel the remaining work if another member is removed in the meantime.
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

	var errs []error
	for member := range view.Members() {
		id := member.ID.String()
		server, inRaft := serversByID[id]
		// Raft rejects duplicate addresses. If another server still has this one, uniqueAddress returns
		// an equivalent spelling, with a zero in front of the port.
		peer := replog.Peer{ID: id, Addr: uniqueAddress(idsByAddr, id, member.Addr)}
		var err error
		switch {
		case !inRaft || server.Addr != peer.Addr:
			err = group.AddMember(ctx, peer) // for an existing server, this changes only the address
		case !server.Voter:
			err = group.Promote(ctx, id) // waits until the member has caught up
		case !member.Voter:
			_, err = m.node.ProposeAsSelf(ctx, &fsm.MemberPromote{Node: member.ID})
		}
		errs = append(errs, err)
	}
	return errs
}

// serverNodeID returns the node ID of a server in the Raft configuration.
func serverNodeID(server replog.Member) (id dkek.NodeID) {
	local.DecodeID(id[:], server.ID)
	return id
}

// disconnectDelay is how long the connections of a removed member stay open, so that Raft can
// deliver the removal to it. The member then stops and reports the reason, instead of retrying for
// ever against members that refuse it. [Manager.DelayDisconnect] uses the same delay.
const disconnectDelay = time.Second

// pendingResponseTimeout is the longest time for which [Manager.DelayDisconnect] waits for a request
// to complete. It allows for committing the change and for delivering its audit record.
const pendingResponseTimeout = 20 * time.Second

// DelayDisconnect lets an operator receive the response to a request that may remove that same
// operator, such as the last approval of the removal. The caller must call done when the request
// has completed. The operator's connections stay open until shortly after that, or until
// [pendingResponseTimeout] expires. A removed operator's further requests on them are still refused.
//
// If fingerprint is not an operator's key, DelayDisconnect has no effect.
func (m *Manager) DelayDisconnect(fingerprint dkek.Fingerprint) (done func()) {
	if _, isOperator := m.node.View().Operator(fingerprint); !isOperator {
		return func() {}
	}
	deadline := time.Now().Add(pendingResponseTimeout)
	m.keepOpenUntil.Store(fingerprint, deadline)
	// The swap fails if a later request of the same operator has stored its own deadline.
	return func() { m.keepOpenUntil.CompareAndSwap(fingerprint, deadline, time.Now().Add(disconnectDelay)) }
}

// disconnectUnlessDelayed closes the connections of the keys in pending, and deletes those keys from
// pending. It skips a key for which [Manager.DelayDisconnect] is still in effect.
func (m *Manager) disconnectUnlessDelayed(pending map[dkek.Fingerprint]bool) {
	for fingerprint := range pending {
		if until, ok := m.keepOpenUntil.Load(fingerprint); !ok || time.Now().After(until.(time.Time)) {
			m.node.Server().Disconnect(transport.Fingerprint(fingerprint))
			m.keepOpenUntil.Delete(fingerprint)
			delete(pending, fingerprint)
		}
	}
}

// disconnectRemovedLoop closes the connections of removed members, clients and operators, until ctx
// is done. If this node has itself been removed, it stops the node and returns.
//
// Clients and operators are disconnected as soon as their removal is applied, unless
// [Manager.DelayDisconnect] is in effect. Members are disconnected by a periodic sweep of all peers
// that the directory no longer lists. The sweep also catches a peer that this node admitted while
// its state was stale, and whose removal it never saw as a separate change.
func (m *Manager) disconnectRemovedLoop(ctx context.Context, changed <-chan struct{}) {
	tick := wait.AfterAligned(reconcileInterval) // fires once, unlike time.Tick
	var previous map[dkek.Fingerprint]keyOwner   // the last result of admittedFingerprints
	pending := map[dkek.Fingerprint]bool{}       // removed clients and operators that are yet to be disconnected
	var sweepAfter time.Time                     // postpones the sweep by disconnectDelay after a member's removal
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick:
			tick = wait.AfterAligned(reconcileInterval)
			m.disconnectUnlessDelayed(pending)
			if time.Now().After(sweepAfter) {
				m.node.Server().DisconnectRemoved() // the sweep
			}
			continue
		case <-changed:
		}

		// The state has changed. Schedule the disconnection of each key that is no longer admitted.
		view := m.node.View()
		current := admittedFingerprints(view)
		for fingerprint, owner := range previous {
			if _, stillAdmitted := current[fingerprint]; stillAdmitted {
				continue
			}
			if owner == ownerMember {
				sweepAfter = time.Now().Add(disconnectDelay)
			} else {
				pending[fingerprint] = true
			}
		}
		for fingerprint := range current { // a pending key may have been added again
			delete(pending, fingerprint)
		}
		m.disconnectUnlessDelayed(pending)
		previous = current

		if removal, ok := view.Removed(m.node.ID()); ok {
			m.node.StopWithError(local.RemovedError(strconv.FormatUint(removal.Index, 10)))
			return
		}
	}
}

// A keyOwner is the kind of peer to which an admitted key belongs.
type keyOwner uint8

const (
	ownerMember keyOwner = iota
	ownerClientOrOperator
)

// admittedFingerprints returns the keys of the members, clients and operators in view.
func admittedFingerprints(view *fsm.View) map[dkek.Fingerprint]keyOwner {
	admitted := map[dkek.Fingerprint]keyOwner{}
	for member := range view.Members() {
		admitted[member.Fingerprint] = ownerMember
	}
	for client := range view.Clients() {
		admitted[client.Fingerprint] = ownerClientOrOperator
	}
	if cluster, ok := view.Cluster(); ok {
		for _, operator := range cluster.Operators.Operators {
			admitted[operator.Fingerprint()] = ownerClientOrOperator
		}
	}
	return admitted
}

// saveMemberListLoop writes the list of members to [MemberListFile] whenever it changes, until ctx
// is done. A failed write is retried at the next change of the member table.
func (m *Manager) saveMemberListLoop(ctx context.Context, changed <-chan struct{}) {
	var lastSaved []MemberIdentity
	for {
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}

		// After a restart, the state is older than the file until the log has been replayed. The
		// file must not be overwritten with such an older list.
		list := MemberListOf(m.node.View())
		startupList := m.Directory.StartupList.Load() // the content of the file when the node started
		isOlderThanFile := startupList != nil && list.Index < startupList.Index
		if isOlderThanFile || slices.Equal(list.Members, lastSaved) {
			continue
		}
		if err := m.Directory.SaveMemberList(list); err != nil {
			m.node.Logger().Error("members: failed to save the member list, will retry when it next changes; "+
				"check this node's disk",
				"reason", err)
			continue
		}
		lastSaved = list.Members
	}
}

package node

import (
	"context"
	"crypto/tls"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// readinessPollInterval is how often HandOnLead checks whether the node is ready.
	readinessPollInterval = time.Second
	// leadershipTransferDelay is how long HandOnLead tolerates a leader whose node is not ready. A node is briefly
	// unready after a start or an election.
	leadershipTransferDelay = 3 * time.Second
)

// HandOnLead transfers the leadership of the host program's Raft log to another server whenever this server is the
// leader and its node is not ready. The log must implement [HostTransfer]. HandOnLead blocks until ctx is done or
// the node is closed.
//
// Every program that sets [Config].Replica should run HandOnLead in its own goroutine after [Open]. Each of the
// program's Raft servers embeds one node, but Raft elects a leader regardless of that node's state. If the leader's
// node is not in a cluster, no member can create keys. If that node is not ready, the leader cannot use its keys.
//
// HandOnLead does nothing while [Node.Ready] returns nil. Otherwise it looks for a voter whose node is in a better
// state: one that is in the cluster if this node is not, or else one that is ready. If there is none, for example
// because no cluster exists yet, the leadership stays where it is.
//
// After a failed transfer, the log decides when another may be attempted. [OnRaft] waits for the next term, because
// hashicorp/raft may stop accepting entries after two failed transfers.
func (n *Node) HandOnLead(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(n.local.Context(), cancel) // closing the node also cancels ctx
	defer stop()
	var unreadySince time.Time // zero unless this program is the leader and its node is not ready
	for wait.Sleep(ctx, readinessPollInterval) {
		switch {
		case n.Ready() == nil || !n.isHostLeader():
			unreadySince = time.Time{}
		case unreadySince.IsZero():
			unreadySince = time.Now()
		case time.Since(unreadySince) >= leadershipTransferDelay:
			n.maybeTransferLeadership(ctx)
		}
	}
}

// isHostLeader reports whether the node uses a host program's log, and its own server leads that log.
func (n *Node) isHostLeader() bool {
	if n.config.Replica == nil {
		return false
	}
	log := hostlog.AttachedLog(n.config.Replica.host)
	return log != nil && log.Leader() == n.local.Name()
}

// maybeTransferLeadership transfers the leadership of the host's log if this server is the leader and the node of
// another voter has a higher [serviceLevel]. A failed transfer is logged.
func (n *Node) maybeTransferLeadership(ctx context.Context) {
	if n.transferLock.Acquire(ctx) != nil {
		return
	}
	defer n.transferLock.Release()
	if !n.isHostLeader() {
		return
	}
	log := hostlog.AttachedLog(n.config.Replica.host)
	transferer, ok := log.(hostlog.HostTransfer)
	if !ok || !transferer.MayTransfer() {
		return
	}

	// The replica's state lists the members even if this node is not one of them.
	view := hostlog.ReplicaState(n.config.Replica.host).State()
	ownLevel := n.ownServiceLevel()
	levels := n.queryServiceLevels(ctx, view, ownLevel)
	best, bestLevel := "", ownLevel
	for _, m := range log.Members() {
		if m.Voter && levels[m.Name] > bestLevel {
			best, bestLevel = m.Name, levels[m.Name]
		}
	}
	if best == "" {
		return // no voter would be a better leader
	}
	if err := transferer.Transfer(ctx, best); err != nil {
		n.local.Logger().Error(
			"failed to transfer the host program's Raft leadership to a healthier node: make another member the leader",
			"to", best, "reason", err)
		return
	}
	n.local.Logger().Info("transferred the host program's Raft leadership to a healthier node",
		"to", best, "reason", n.Ready())
}

// serviceLevel ranks a node by what would work if its program were the leader. Higher is better.
type serviceLevel int

const (
	levelUnavailable serviceLevel = iota // the node is not in the cluster, has stopped, or does not respond
	levelMember                          // the cluster can change its state
	levelReady                           // the program can also use its keys
)

func (n *Node) ownServiceLevel() serviceLevel {
	if !n.local.IsMember() || n.Err() != nil {
		return levelUnavailable
	}
	// StateOpen is the health state of a working node. Its replicated state may still be stale, so that Ready fails,
	// but a new leader would not fix that.
	if n.api.Health().State == api.StateOpen {
		return levelReady
	}
	return levelMember
}

// queryServiceLevels returns the levels of the other members by name, omitting the unavailable ones. own is this
// node's level. Members report their status only to other members, so a node at levelUnavailable can only check that
// they are running.
func (n *Node) queryServiceLevels(ctx context.Context, view *fsm.View, own serviceLevel) map[string]serviceLevel {
	if own != levelUnavailable {
		n.local.RefreshReports(ctx, view)
	}
	levels := map[string]serviceLevel{}
	for m := range view.Members() {
		switch {
		case m.Name == n.local.Name():
			continue
		case own == levelUnavailable:
			if n.presentsMemberKey(ctx, m) {
				levels[m.Name] = levelMember
			}
		case !n.local.IsReachable(m.ID):
			continue
		case n.local.MemberStatus(m.ID).State == api.StateOpen:
			levels[m.Name] = levelReady
		default:
			levels[m.Name] = levelMember
		}
	}
	return levels
}

// presentsMemberKey reports whether the node at m's address has m's key. An open port is not enough: if all members
// were replaced by empty nodes, each would transfer the leadership to the next, endlessly.
//
// This node may not have been able to decrypt its own key yet, so it presents no certificate. The member therefore
// rejects the connection, but in TLS 1.3 that happens only after the member has proven possession of its key.
func (n *Node) presentsMemberKey(ctx context.Context, m *fsm.Member) bool {
	ctx, cancel := context.WithTimeout(ctx, n.local.ScaleTimeout(readinessPollInterval))
	defer cancel()
	conn, err := n.config.Network.Dial(ctx, local.NormaliseAddress(m.Addr))
	if err != nil {
		return false
	}
	defer conn.Close()
	client := tls.Client(conn, &tls.Config{
		MinVersion:         tls.VersionTLS13,
		NextProtos:         []string{"kc-peer/1"}, // the peer protocol; the API may have another port or certificate
		InsecureSkipVerify: true,                  // the fingerprint is compared below
	})
	if client.HandshakeContext(ctx) != nil {
		return false
	}
	presented, _ := transport.PeerFingerprint(client.ConnectionState())
	return presented == transport.Fingerprint(m.Fingerprint)
}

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
	// readinessPollInterval is how often HandOnLead looks whether the node is ready.
	readinessPollInterval = time.Second
	// leadershipTransferDelay is how long the node may be unready while its program leads: after a start or an
	// election it is for a moment.
	leadershipTransferDelay = 3 * time.Second
)

// HandOnLead hands on the lead of the host's log, which must be a [HostTransfer]. While a program
// leads whose node is in no cluster, no key can be made anywhere. While one leads whose node is not
// ready, that program cannot use its keys. So every program with a [Config].Replica should run this
// in a goroutine of its own, from [Open] until it ends. It returns when ctx or the node ends.
//
// It does nothing while [Node.Ready] returns nil. Otherwise, it lets a voter lead whose node can do
// more: one that is in the cluster, or, if this one is too, one that is ready. If there is none,
// for example because no cluster exists yet, the lead stays. After a transfer that
// failed, the log says when it may try again. With [OnRaft] that is in the next term, since a
// hashicorp/raft may stop accepting entries after two transfers that fail.
func (n *Node) HandOnLead(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(n.local.Context(), cancel)()
	var unreadySince time.Time // since when this program leads with an unready node; zero: it does not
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

func (n *Node) isHostLeader() bool {
	if n.config.Replica == nil {
		return false
	}
	log := hostlog.AttachedLog(n.config.Replica.host)
	return log != nil && log.Leader() == n.local.Name()
}

// maybeTransferLeadership lets another voter of the host's log lead if this member does and the other node can do more.
func (n *Node) maybeTransferLeadership(ctx context.Context) {
	if n.handingOn.Acquire(ctx) != nil {
		return
	}
	defer n.handingOn.Release()
	if !n.isHostLeader() {
		return
	}
	log := hostlog.AttachedLog(n.config.Replica.host)
	transferer, ok := log.(hostlog.HostTransfer)
	if !ok || !transferer.MayTransfer() {
		return
	}
	own, view := levelMember, hostlog.ReplicaState(n.config.Replica.host).State() // it has the members even if this node is not one
	switch {
	case !n.local.IsMember() || n.Err() != nil:
		own = levelUnavailable
	case n.api.Health().State == api.StateOpen: // only its state is too old, which another leader does not mend
		own = levelReady
	}
	best, bestLevel, levels := "", own, n.queryServiceLevels(ctx, view, own)
	for _, m := range log.Members() {
		if m.Voter && levels[m.Name] > bestLevel {
			best, bestLevel = m.Name, levels[m.Name]
		}
	}
	if best == "" {
		return
	}
	if err := transferer.Transfer(ctx, best); err != nil {
		n.local.Logger().Error("the program's lead could not be handed on: make another member lead", "to", best, "reason", err)
		return
	}
	n.local.Logger().Info("the program's lead is handed on", "to", best, "reason", n.Ready())
}

// serviceLevel is what the node of a leading program can do.
type serviceLevel int

const (
	levelUnavailable serviceLevel = iota // it is in no cluster, or does not answer
	levelMember                          // the cluster can change its state
	levelReady                           // the program can also use its keys
)

// queryServiceLevels asks the other members of the cluster, and returns their abilities by name. They answer
// a node only if it is one of them.
func (n *Node) queryServiceLevels(ctx context.Context, view *fsm.View, own serviceLevel) map[string]serviceLevel {
	if own != levelUnavailable {
		n.local.RefreshReports(ctx, view)
	}
	levels := map[string]serviceLevel{}
	for m := range view.Members() {
		switch {
		case m.Name == n.local.Name():
		case own == levelUnavailable:
			if n.presentsMemberKey(ctx, m) {
				levels[m.Name] = levelMember
			}
		case !n.local.IsReachable(m.ID):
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
// This node may be sealed and have no identity, so it presents no certificate. The member rejects it for that, but in
// TLS 1.3 only after it has proven its own key.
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
		NextProtos:         []string{"kc-peer/1"}, // the API may have another port or certificate
		InsecureSkipVerify: true,                  // the fingerprint is compared below
	})
	if client.HandshakeContext(ctx) != nil {
		return false
	}
	presented, _ := transport.PeerFingerprint(client.ConnectionState())
	return presented == transport.Fingerprint(m.Fingerprint)
}

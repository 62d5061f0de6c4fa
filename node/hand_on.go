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
	// handOnEvery is how often HandOnLead looks whether the node is ready.
	handOnEvery = time.Second
	// handOnAfter is how long the node may be unready while its program leads: after a start or an
	// election it is for a moment.
	handOnAfter = 3 * time.Second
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
	var unready time.Time // since when this program leads with an unready node; zero: it does not
	for wait.Sleep(ctx, handOnEvery) {
		switch {
		case n.Ready() == nil || !n.hostIsLedHere():
			unready = time.Time{}
		case unready.IsZero():
			unready = time.Now()
		case time.Since(unready) >= handOnAfter:
			n.handOn(ctx)
		}
	}
}

func (n *Node) hostIsLedHere() bool {
	if n.config.Replica == nil {
		return false
	}
	log := hostlog.AttachedLog(n.config.Replica.host)
	return log != nil && log.Leader() == n.local.Name()
}

// handOn lets another voter of the host's log lead if this member does and the other node can do more.
func (n *Node) handOn(ctx context.Context) {
	if n.handingOn.Acquire(ctx) != nil {
		return
	}
	defer n.handingOn.Release()
	if !n.hostIsLedHere() {
		return
	}
	log := hostlog.AttachedLog(n.config.Replica.host)
	lead, ok := log.(hostlog.HostTransfer)
	if !ok || !lead.MayTransfer() {
		return
	}
	own, view := decides, hostlog.ReplicaState(n.config.Replica.host).State() // it has the members even if this node is not one
	switch {
	case !n.local.IsMember() || n.Err() != nil:
		own = absent
	case n.api.Health().State == api.StateOpen: // only its state is too old, which another leader does not mend
		own = ready
	}
	best, able, others := "", own, n.abilities(ctx, view, own)
	for _, m := range log.Members() {
		if m.Voter && others[m.Name] > able {
			best, able = m.Name, others[m.Name]
		}
	}
	if best == "" {
		return
	}
	if err := lead.Transfer(ctx, best); err != nil {
		n.local.Logger().Error("the program's lead could not be handed on: make another member lead", "to", best, "reason", err)
		return
	}
	n.local.Logger().Info("the program's lead is handed on", "to", best, "reason", n.Ready())
}

// ability is what the node of a leading program can do.
type ability int

const (
	absent  ability = iota // it is in no cluster, or does not answer
	decides                // the cluster can change its state
	ready                  // the program can also use its keys
)

// abilities asks the other members of the cluster, and returns their abilities by name. They answer
// a node only if it is one of them.
func (n *Node) abilities(ctx context.Context, view *fsm.View, own ability) map[string]ability {
	if own != absent {
		n.local.RefreshReports(ctx, view)
	}
	able := map[string]ability{}
	for m := range view.Members() {
		switch {
		case m.Name == n.local.Name():
		case own == absent:
			if n.presentsMemberKey(ctx, m) {
				able[m.Name] = decides
			}
		case !n.local.IsReachable(m.ID):
		case n.local.MemberStatus(m.ID).State == api.StateOpen:
			able[m.Name] = ready
		default:
			able[m.Name] = decides
		}
	}
	return able
}

// presentsMemberKey reports whether the node at m's address has m's key. An open port is not enough: if all members
// were replaced by empty nodes, each would transfer the leadership to the next, endlessly.
//
// This node may be sealed and have no identity, so it presents no certificate. The member rejects it for that, but in
// TLS 1.3 only after it has proven its own key.
func (n *Node) presentsMemberKey(ctx context.Context, m *fsm.Member) bool {
	ctx, cancel := context.WithTimeout(ctx, n.local.ScaleTimeout(handOnEvery))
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

package httpapi

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// An embedded node can share the Raft log of its host program instead of running its own. The participants in that
// log are the host's servers, and a node has the same name as the server in which it runs.
//
// In this file, a plan is the signed list of steps with which the operators set up a cluster. s.parts.Replica is the
// node's connection to the host's log, and is nil if the node has its own log.

// describeHost describes the Raft log of the host program, which is the program that embeds this node. It works
// even before the node has a cluster. It returns nil if the node has its own log.
func (s *Server) describeHost() *api.HostLog {
	if s.parts.Replica == nil {
		return nil
	}
	h := &api.HostLog{Servers: []api.HostServer{}, RolledBack: s.node.HostRestoredErr() != nil}
	if cluster, ok := hostlog.ReplicaState(s.parts.Replica).Machine.State().Cluster(); ok {
		h.Cluster, h.Incarnation = cluster.ID.String(), cluster.Incarnation
	}
	if log := hostlog.AttachedLog(s.parts.Replica); log != nil {
		h.Leader = log.Leader()
		for _, m := range log.Members() {
			h.Servers = append(h.Servers, api.HostServer(m))
		}
	}
	return h
}

// transferLeadership transfers the leadership of the host program's log to the node that creates the plan's
// cluster. It does nothing if this node is not the leader or a transfer is already in progress.
func (s *Server) transferLeadership(ctx context.Context, doc *plandoc.Document) error {
	terms, createsCluster := doc.InitTerms()
	creator := slices.IndexFunc(doc.Members, func(m plandoc.Member) bool { return m.ID == terms.Node })
	host := s.describeHost()
	hostAwaitsCluster := host != nil && host.Cluster == ""
	if !createsCluster || creator < 0 || !hostAwaitsCluster {
		return cause.HostMayHaveCluster.Wrap(
			notAllowed("leadership can be transferred only to create a new cluster in a host program's Raft log"))
	}
	if host.Leader != s.node.Name() {
		return nil
	}
	if !s.transferMu.TryLock() {
		return nil
	}
	defer s.transferMu.Unlock()
	log, ok := hostlog.AttachedLog(s.parts.Replica).(hostlog.HostTransfer)
	if !ok || !log.MayTransfer() {
		return &api.Error{Code: api.CodeUnsupported, Message: "the host program cannot transfer Raft leadership now: " +
			"use its own tools to make " + doc.Members[creator].Name + " the leader, then try again"}
	}
	// A host program may allow only one attempt, so an operator who interrupts the command must not cancel it.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), local.ProposeTimeout)
	defer cancel()
	return log.Transfer(ctx, doc.Members[creator].Name)
}

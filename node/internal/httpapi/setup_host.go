package httpapi

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// describeHost returns what even a node in no cluster knows about the host's log; nil if it has its own log.
func (s *Server) describeHost() *api.HostLog {
	if s.parts.Replica == nil {
		return nil
	}
	h := &api.HostLog{Servers: []api.HostServer{}}
	if cluster, ok := hostlog.ReplicaState(s.parts.Replica).Machine.State().Cluster(); ok {
		h.Cluster = cluster.ID.String()
	}
	if log := hostlog.AttachedLog(s.parts.Replica); log != nil {
		h.Leader = log.Leader()
		for _, m := range log.Members() {
			h.Servers = append(h.Servers, api.HostServer(m))
		}
	}
	return h
}

// planCoversHostServers reports whether a plan has a node for each server of the host. The operators have then checked all builds.
func (s *Server) planCoversHostServers(doc *plandoc.Document) bool {
	h := s.describeHost()
	return h != nil && len(h.Servers) > 0 && !slices.ContainsFunc(h.Servers, func(server api.HostServer) bool {
		return !slices.ContainsFunc(doc.Members, func(m plandoc.Member) bool { return m.Name == server.Name })
	})
}

// transferLeadership lets the node that begins the cluster of a plan lead the host's log, if this one does.
func (s *Server) transferLeadership(ctx context.Context, doc *plandoc.Document) error {
	first, createsCluster := doc.InitTerms()
	i := slices.IndexFunc(doc.Members, func(m plandoc.Member) bool { return createsCluster && m.ID == first.Node })
	if h := s.describeHost(); i < 0 || h == nil || h.Cluster != "" {
		return notAllowed("the leadership is transferred only to begin a cluster on a host's log")
	} else if h.Leader != s.node.Name() {
		return nil
	}
	if !s.transferMu.TryLock() {
		return nil
	}
	defer s.transferMu.Unlock()
	log, ok := hostlog.AttachedLog(s.parts.Replica).(hostlog.HostTransfer)
	if !ok || !log.MayTransfer() {
		return &api.Error{Code: api.CodeUnsupported, Message: "its host offers no transfer now"}
	}
	// A host may allow only one attempt, so an operator who interrupts the command must not end it.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), local.ProposeTimeout)
	defer cancel()
	return log.Transfer(ctx, doc.Members[i].Name)
}

package httpapi

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

// Set-up brings a new node into a cluster in three steps. The local administrator prepares the node by naming the
// operators whom it should trust (prepareNode). An operator then checks it over the network (checkPrepared), and
// sends it a signed plan that makes it create or join a cluster (enterByPlan).

// maxSetupPeers limits the number of connections that one call of checkPrepared opens.
const maxSetupPeers = 32

func setupEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.SetupPrepare:  withBody(prepareNode),
		api.SetupCheck:    withBody(checkPrepared),
		api.SetupEnter:    withBody(enterByPlan),
		api.EscrowCollect: withBody(collectEscrowFile),
		api.EscrowSend:    withBody(receiveEscrowShare),
		api.DKEKNeedsShow: withoutBody(showDKEKNeeds),
		api.DKEKSupply:    withBody(receiveSuppliedShare),
	}
}

// preparation holds the local administrator's description of the cluster that this node may create or join.
type preparation struct {
	api.SetupPrepareRequest
	operatorSet fsm.OperatorSet // the operators of the request; its Cluster field is zero
}

// prepareNode stores a preparation in memory, replacing any previous one. q.Cluster is the ID of the cluster to
// join, or empty for a new cluster.
//
// With q.Adopt, the new cluster is to take over the keys that are already on the node's card (a SmartCard-HSM).
// prepareNode then also saves an inventory, which records the keys that can be adopted.
func prepareNode(ctx context.Context, r *request, q *api.SetupPrepareRequest) (api.Ack, error) {
	if r.server.hasCluster() || r.server.logHasCluster(ctx) {
		return api.Ack{}, local.ErrHasCluster
	}
	if q.Cluster != "" && !local.DecodeID(new(dkek.ClusterID)[:], q.Cluster) {
		return api.Ack{}, local.Malformed("the cluster ID must be 32 hexadecimal digits")
	}
	set := fsm.OperatorSet{Number: 1, Approvals: q.Approvals}
	for _, o := range q.Operators {
		set.Operators = append(set.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	set.Operators = approval.NormaliseOperators(set.Operators)
	if err := set.Validate(); err != nil {
		return api.Ack{}, err
	}
	if q.Adopt && q.Cluster != "" {
		return api.Ack{}, local.BadRequest(
			"a card's keys can be adopted when creating a cluster, not when joining one: " +
				"to join, use a blank device and omit --adopt")
	}
	if err := r.server.device.RemoveInventory(); err != nil { // a previous preparation may have left one
		return api.Ack{}, err
	}
	if q.Adopt {
		if err := r.server.device.TakeInventory(ctx); err != nil {
			return api.Ack{}, err
		}
	}
	r.server.prepared.Store(&preparation{*q, set})
	return api.Ack{}, nil
}

// hasCluster reports whether the node has created a cluster or been admitted to one. An interrupted initialisation
// does not count.
func (s *Server) hasCluster() bool {
	// A node that has just joined may have no replicated state yet. It does have seed nodes, the list of members
	// that it received when it was admitted.
	admitted := s.node.IsMember() && s.parts.Members.Directory.SeedNodes.Load() != nil
	_, known := s.node.View().Cluster()
	return admitted || known
}

// logHasCluster reports whether the node's log contains a cluster. Just after a start, the state may not show that
// yet, so that hasCluster cannot distinguish the cluster's first node from one whose initialisation was interrupted.
func (s *Server) logHasCluster(ctx context.Context) bool {
	m, err := s.node.Membership()
	if err != nil {
		return false
	}
	if _, hosted := s.node.HostLog(); !hosted && len(m.Log.Stats().Members) > 1 {
		return true
	}
	s.node.AwaitCatchUp(ctx)
	return s.hasCluster()
}

// preparation returns the node's preparation, or nil if it has none or already belongs to a cluster.
func (s *Server) preparation() *preparation {
	if s.hasCluster() {
		return nil
	}
	return s.prepared.Load()
}

// admitSetupOperator reports whether the request is for a set-up route and comes from an operator named in the
// node's preparation. If so, it sets the role and name in r.caller.
func (r *request) admitSetupOperator() bool {
	p := r.server.preparation()
	routes := []string{
		api.SetupCheck, api.SetupEnter, api.PlanList, api.PlanShow, api.PlanPost, api.RestoreStage, api.RestoreSwitch,
	}
	if p == nil || !slices.Contains(routes, r.route.Name) {
		return false
	}
	operator, named := p.operatorSet.Find(r.caller.Fingerprint)
	if named {
		r.caller.Role, r.caller.Name = api.Operator, operator.Name
	}
	return named
}

// checkPrepared returns the node's set-up state. A prepared node also checks its device, its audit sinks and its
// connectivity to q.Peers, and lists the problems. A node that already has a cluster only describes itself.
func checkPrepared(ctx context.Context, r *request, q *api.SetupCheckRequest) (api.SetupState, error) {
	p := r.server.preparation()
	card, err := r.server.device.ReadInventory()
	if err != nil {
		return api.SetupState{}, err
	} else if p == nil && !r.server.hasCluster() {
		return api.SetupState{}, r.node.NotJoinedError()
	} else if p == nil { // the node already has a cluster
		set, state := r.server.pinnedOperators(), api.SetupState{Member: true, Time: r.node.Now(), Card: card}
		state.Operators, state.Approvals, state.Cluster = set.Operators, set.Approvals, r.node.ClusterID().String()
		r.server.addCapabilities(&state)
		state.SOState, state.APIAddress = r.server.device.SOPINState(ctx), r.node.APIAddress()
		state.HostLog = r.server.describeHost()
		return state, nil
	}
	if len(q.Peers) > maxSetupPeers {
		return api.SetupState{}, local.Malformed("too many peers: the limit is %d", maxSetupPeers)
	}

	problems := r.checkNodeAndPeers(ctx, q.Peers)
	state := api.SetupState{
		SetupPrepareRequest: p.SetupPrepareRequest, Time: r.node.Now(), DeviceSerial: r.server.device.Serial(),
		SOState: r.server.device.SOPINState(ctx), Card: card,
		APIAddress: r.node.APIAddress(), HostLog: r.server.describeHostForRestore(ctx),
		Public: r.node.CurrentKey().SPKI,
	}
	r.server.addCapabilities(&state)
	// An audit sink is a destination for audit records, and the node refuses most requests while a required one fails.
	// The node must check file sinks itself, because a systemd unit can make a path read-only for this process alone.
	for _, sink := range r.server.parts.Sinks.States() {
		path, isFile := strings.CutPrefix(sink.Name, "file:")
		if sink.Required && isFile && isReadOnly(path) {
			problems = append(problems,
				fmt.Errorf("the audit sink %s is read-only: check ReadWritePaths in the node's systemd unit", path))
		}
	}
	for _, err := range problems {
		if err != nil {
			state.Problems = append(state.Problems, api.Plain(hints.Explain(err)))
		}
	}
	return state, nil
}

// checkNodeAndPeers checks that this node is ready for set-up and can reach the given addresses. It returns the
// result for this node, followed by one for each peer. A peer that is not a member yet counts as reachable.
func (r *request) checkNodeAndPeers(ctx context.Context, peers []string) []error {
	peerErrs := make([]error, len(peers))
	var dialling sync.WaitGroup
	for i, peer := range peers {
		dialling.Go(func() {
			_, err := r.node.Server().ProbeMemberKey(ctx, peer)
			if err != nil && !errors.Is(err, transport.ErrNotMember) {
				peerErrs[i] = fmt.Errorf("cannot reach a node at %.255s: check the address and the firewalls", peer)
			}
		})
	}
	nodeErr := r.node.CheckNotRemoved()
	if nodeErr == nil {
		nodeErr = r.server.device.CheckReadyForSetup(ctx)
	}
	dialling.Wait()
	return append([]error{nodeErr}, peerErrs...)
}

// addCapabilities adds the node's highest command version, its settings and its device's capabilities to state.
func (s *Server) addCapabilities(state *api.SetupState) {
	capabilities := s.device.Capabilities()
	state.ReadsTo = s.node.MaxCommandVersion()
	state.MemberSettings = new(api.MemberSettings(s.node.Settings()))
	state.Settings, state.BlobKinds = s.parts.Peers.Settings(s.node.ID()), capabilities.BlobKinds
	for _, keyType := range capabilities.Types {
		state.Types = append(state.Types, string(keyType))
	}
}

// isReadOnly reports whether a file is, or would be created, on a read-only file system.
func isReadOnly(path string) bool {
	const writable = 2 // W_OK
	err := syscall.Access(path, writable)
	return errors.Is(err, syscall.EROFS) || (errors.Is(err, syscall.ENOENT) && isReadOnly(filepath.Dir(path)))
}

// receiveEscrowShare accepts an encrypted share of the escrowed DKEK, which an operator sends for a reshare.
func receiveEscrowShare(ctx context.Context, r *request, q *api.EscrowSendRequest) (api.Ack, error) {
	id, err := r.server.ceremonies.EnterSealedShare(ctx, q.Sealed)
	if err == nil {
		r.node.Logger().Info("received an escrow share", "ceremony", id, "operator", r.caller.Name)
	}
	return api.Ack{}, err
}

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
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

// maxSetupPeers bounds the connections that one check makes.
const maxSetupPeers = 32

func setupEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.SetupPrepare:  withBody(prepareNode),
		api.SetupCheck:    withBody(checkPrepared),
		api.SetupEnter:    withBody(enterByPlan),
		api.EscrowCollect: withBody(collectEscrowFile),
		api.EscrowSend:    withBody(receiveEscrowShare),
	}
}

// preparation is what the local administrator has said about the cluster that this node may enter.
type preparation struct {
	api.SetupPrepareRequest
	set fsm.OperatorSet // without a cluster
}

func prepareNode(ctx context.Context, r *request, q *api.SetupPrepareRequest) (api.Ack, error) {
	if r.server.hasCluster() {
		return api.Ack{}, local.ErrHasCluster
	}
	if q.Cluster != "" && !local.DecodeID(new(dkek.ClusterID)[:], q.Cluster) {
		return api.Ack{}, local.Malformed("cluster: want 32 hexadecimal digits")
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
		return api.Ack{}, local.BadRequest("only a new cluster adopts the keys of a card")
	}
	err := r.server.device.RemoveInventory()
	if err == nil && q.Adopt {
		err = r.server.device.TakeInventory(ctx)
	}
	if err != nil {
		return api.Ack{}, err
	}
	r.server.prepared.Store(&preparation{*q, set})
	return api.Ack{}, nil
}

// hasCluster reports whether the node has begun a cluster or was admitted to one. An interrupted init is neither.
func (s *Server) hasCluster() bool {
	admitted := s.node.IsMember() && s.parts.Members.Directory.SeedNodes.Load() != nil
	_, known := s.node.View().Cluster()
	return admitted || known
}

// preparation returns nil if the node was not prepared, or has entered a cluster since.
func (s *Server) preparation() *preparation {
	if s.hasCluster() {
		return nil
	}
	return s.prepared.Load()
}

// admitSetupOperator admits the operators that the local administrator has named to the routes of the set-up.
func (r *request) admitSetupOperator() bool {
	p := r.server.preparation()
	routes := []string{api.SetupCheck, api.SetupEnter, api.PlanList, api.PlanShow, api.PlanPost}
	if p == nil || !slices.Contains(routes, r.route.Name) {
		return false
	}
	operator, named := p.set.Find(r.caller.Fingerprint)
	if named {
		r.caller.Role, r.caller.Name = api.Operator, operator.Name
	}
	return named
}

func checkPrepared(ctx context.Context, r *request, q *api.SetupCheckRequest) (api.SetupState, error) {
	p := r.server.preparation()
	card, err := r.server.device.ReadInventory()
	if err != nil {
		return api.SetupState{}, err
	} else if p == nil && !r.server.hasCluster() {
		return api.SetupState{}, r.node.NotJoinedError()
	} else if p == nil {
		set, state := r.server.pinnedOperators(), api.SetupState{Member: true, Time: r.node.Now(), Card: card}
		state.Operators, state.Approvals, state.Cluster = set.Operators, set.Approvals, r.node.ClusterID().String()
		r.server.addCapabilities(&state)
		state.SOState, state.APIAddress = r.server.device.SOPINState(ctx), r.node.APIAddress()
		return state, nil
	}
	if len(q.Peers) > maxSetupPeers {
		return api.SetupState{}, local.Malformed("peers: %d at most", maxSetupPeers)
	}
	problems := make([]error, len(q.Peers)+1)
	var dialling sync.WaitGroup
	for i, peer := range q.Peers {
		dialling.Go(func() {
			if _, err := r.node.Server().ProbeMemberKey(ctx, peer); err != nil && !errors.Is(err, transport.ErrNotMember) {
				problems[i+1] = fmt.Errorf("it reaches no node at %.255s: check the address and the firewalls", peer)
			}
		})
	}
	if problems[0] = r.node.CheckNotRemoved(); problems[0] == nil {
		problems[0] = r.server.device.CheckReadyForSetup(ctx)
	}
	dialling.Wait()
	state := api.SetupState{
		SetupPrepareRequest: p.SetupPrepareRequest, Time: r.node.Now(), DeviceSerial: r.server.device.Serial(),
		SOState: r.server.device.SOPINState(ctx), Card: card,
		APIAddress: r.node.APIAddress(), HostLog: r.server.describeHost(),
	}
	r.server.addCapabilities(&state)
	for _, sink := range r.server.parts.Sinks.States() { // only this process sees its sandbox
		path, isFile := strings.CutPrefix(sink.Name, "file:")
		if sink.Required && isFile && isReadOnly(path) {
			problems = append(problems, fmt.Errorf("its audit sink %s is read-only: see ReadWritePaths of its unit", path))
		}
	}
	for _, err := range problems {
		if err != nil {
			state.Problems = append(state.Problems, api.Plain(err.Error()))
		}
	}
	return state, nil
}

// addCapabilities adds the node's settings, and what its device can hold.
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
	return errors.Is(err, syscall.EROFS) || errors.Is(err, syscall.ENOENT) && isReadOnly(filepath.Dir(path))
}

func receiveEscrowShare(ctx context.Context, r *request, q *api.EscrowSendRequest) (api.Ack, error) {
	id, err := r.server.ceremonies.EnterSealedShare(ctx, q.Sealed)
	if err == nil {
		r.node.Logger().Info("received an escrow share", "ceremony", id, "operator", r.caller.Name)
	}
	return api.Ack{}, err
}

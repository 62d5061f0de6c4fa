package node

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// joinRequest is what a joining node sends in the join protocol.
type joinRequest struct {
	Cluster dkek.ClusterID `cbor:"1,keyasint"`
	Member  fsm.NewMember  `cbor:"2,keyasint"`
	Signed  fsm.Signed     `cbor:"3,keyasint"` // the joiner's fsm.JoinStatement
	// Govern is the number of the operator set that the token names. The joining node
	// does not need earlier sets, and all of them together could be too large.
	Govern uint64 `cbor:"4,keyasint"`
}

// joinResponse is the answer of the member.
type joinResponse struct {
	Sponsors []members.SeedNode      `cbor:"1,keyasint"`
	Chain    []fsm.OperatorSetRecord `cbor:"2,keyasint"` // from number Govern to the newest
}

// Join makes this node a member of the cluster that the token names. It returns when the
// node is admitted as a non-voter. The node then catches up and becomes a voter in the
// background. A token is valid for one node. If an admitted node is interrupted, it
// continues automatically when it is opened again. If its program leads the host's log, another
// member has to lead meanwhile: with a [HostTransfer], Join sees to that.
func (n *Node) Join(ctx context.Context, token *api.JoinToken) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := n.checkCanEnterCluster(); err != nil {
		return err
	}
	if n.config.Replica != nil {
		if err := hostlog.CheckFirstEntries(n.config.Replica.host); err != nil {
			return fmt.Errorf("node: join: %w", err)
		}
	}
	n.maybeTransferLeadership(ctx) // nobody can be admitted while a program leads whose node is in no cluster
	cluster := dkek.ClusterID(token.Cluster)
	response, err := n.sendJoinRequest(ctx, cluster, token)
	if err != nil {
		return err
	}
	// The token has the digest that the operator pinned. Only a chain that ends with this
	// digest is accepted, whatever the member says.
	if err := n.pins.PinFromJoinToken(cluster, response.Chain, token.Govern, dkek.Hash(token.Operators)); err != nil {
		return fmt.Errorf("node: join: %w", err)
	}
	if err := n.members.Directory.SaveSeedNodes(response.Sponsors); err != nil {
		return err
	}
	if err := n.saveClusterID(cluster); err != nil {
		return err
	}
	return n.enter(ctx, cluster)
}

func (n *Node) sendJoinRequest(ctx context.Context, cluster dkek.ClusterID, token *api.JoinToken) (joinResponse, error) {
	member := n.newMember()
	signed, err := fsm.SignStatement(n.local.CurrentKey().Signer, fsm.DomainJoin, &fsm.JoinStatement{
		Cluster: cluster, Token: tokenFingerprint(token), Member: member,
	})
	if err != nil {
		return joinResponse{}, err
	}
	body, err := local.WireEncoder.Marshal(joinRequest{Cluster: cluster, Member: member, Signed: signed, Govern: token.Govern})
	if err != nil {
		return joinResponse{}, err
	}
	body, err = transport.Join(ctx, transport.JoinAttempt{
		Network: n.config.Network, Identity: n.local.CurrentKey().TLS, TokenSecret: token.Secret[:], Body: body,
		Seed: transport.Peer{Fingerprint: transport.Fingerprint(token.Fingerprint), Addr: token.Address},
	})
	if err != nil {
		return joinResponse{}, fmt.Errorf("node: join: %w", local.FromWireError(err))
	}
	var response joinResponse
	if err := local.WireDecoder.Unmarshal(body, &response); err != nil {
		return joinResponse{}, fmt.Errorf("node: join: the answer cannot be read: %w", err)
	}
	return response, nil
}

func tokenFingerprint(token *api.JoinToken) dkek.Fingerprint {
	f, err := transport.JoinTokenFingerprint(token.Secret[:])
	if err != nil {
		return dkek.Fingerprint{} // impossible: the secret has the right length
	}
	return dkek.Fingerprint(f)
}

// handleJoin admits a joining node. Every member can do this.
func (n *Node) handleJoin(ctx context.Context, request transport.JoinRequest) ([]byte, error) {
	response, err := n.admitMember(ctx, request)
	if err != nil {
		return nil, local.ToWireError(err)
	}
	return local.WireEncoder.Marshal(response)
}

func (n *Node) admitMember(ctx context.Context, request transport.JoinRequest) (joinResponse, error) {
	var body joinRequest
	if err := local.WireDecoder.Unmarshal(request.Body, &body); err != nil {
		return joinResponse{}, &transport.RemoteError{Code: transport.CodeMalformed, Message: "the join request cannot be read"}
	}
	if body.Cluster != n.Cluster() {
		return joinResponse{}, &fsm.Error{
			Code:    fsm.NotFound,
			Message: fmt.Sprintf("this is a member of cluster %s, the token is for %s", n.Cluster(), body.Cluster),
		}
	}
	if fsm.FingerprintOf(body.Member.Public) != dkek.Fingerprint(request.Peer) {
		return joinResponse{}, &fsm.Error{Code: fsm.NotAllowed, Message: "the joining node did not name its own key"}
	}
	if err := n.members.AwaitInHostLog(ctx, body.Member.Name); err != nil {
		return joinResponse{}, err
	}
	// A node that did not get the answer asks again: it is already a member then.
	if member, ok := n.local.View().Member(body.Member.ID); !ok || member.Fingerprint != dkek.Fingerprint(request.Peer) {
		if err := n.checkJoinToken(ctx, dkek.Fingerprint(request.TokenFingerprint)); err != nil {
			return joinResponse{}, err
		}
		if err := n.members.CheckJoinConflict(body.Member); err != nil {
			return joinResponse{}, err
		}
		if _, err := n.local.ProposeAsSelf(ctx, &fsm.MemberAdd{Member: body.Member, Token: dkek.Fingerprint(request.TokenFingerprint),
			Signed: body.Signed}); err != nil {
			return joinResponse{}, err
		}
	} else if err := n.local.AwaitAudit(ctx); err != nil {
		return joinResponse{}, err
	}
	view := n.local.View()
	var response joinResponse
	for m := range view.Members() {
		if m.ID != body.Member.ID {
			response.Sponsors = append(response.Sponsors, members.SeedNode{Node: m.ID.String(), Fingerprint: m.Fingerprint.String(), Addr: m.Addr})
		}
	}
	for record := range view.OperatorChanges(body.Govern) {
		response.Chain = append(response.Chain, *record)
	}
	return response, nil
}

// checkJoinToken refuses requests without a valid token before anything is proposed for
// them: anybody with some key can sign a request.
func (n *Node) checkJoinToken(ctx context.Context, token dkek.Fingerprint) error {
	if _, ok := n.local.View().Token(token); ok {
		return nil
	}
	view, err := n.local.LatestView(ctx) // it may be newer than this node's state
	if err != nil {
		return err
	}
	if _, ok := view.Token(token); !ok {
		return &fsm.Error{Code: fsm.NotFound, Message: "the token is not known, was used, or has expired: make another with nodectl cluster token"}
	}
	return nil
}

// newMember returns how this node introduces itself.
func (n *Node) newMember() fsm.NewMember {
	return fsm.NewMember{ID: n.local.ID(), Name: n.local.Name(), Public: n.local.CurrentKey().SPKI, Addr: n.local.AdvertiseAddress(),
		ReadsTo: n.local.MaxCommandVersion()}
}

// checkCanEnterCluster returns an error if this node cannot enter a cluster.
func (n *Node) checkCanEnterCluster() error {
	if err := n.local.Context().Err(); err != nil {
		return replog.ErrClosed
	}
	if err := n.Sealed(); err != nil {
		return err
	}
	if err := n.Err(); err != nil { // for example, it was removed
		return err
	}
	if n.local.IsMember() {
		return local.ErrHasCluster
	}
	return nil
}

// saveClusterID stores the cluster of this node.
func (n *Node) saveClusterID(cluster dkek.ClusterID) error {
	return n.local.UpdateIdentity(func(identity *local.Identity) bool {
		identity.Cluster = cluster
		return true
	})
}

// InitOptions describe the cluster to begin.
type InitOptions struct {
	Name string // [a-z0-9][a-z0-9-]{0,62}; "" is "custodian"
	// Operators approve ceremonies. There must be at least one. The field has their
	// public keys, as in the PEM files of nodectl operator new. Their private keys do not
	// belong on any node.
	Operators []Operator
	Approvals int    // how many operators must approve a ceremony; 0 is 1
	Policy    Policy // the zero value suits most clusters; with [Config].Replica, turn DualControl and RequireAudit on later
	// RebuiltFrom has the IDs of the clusters that this one replaces, newest first, so that their tokens can be added.
	// It turns Policy.Rebuilding on: see [ErrRebuilding]. With [Config].Replica it is refused.
	RebuiltFrom []dkek.ClusterID
}

// Init begins a cluster with this node as its only member, and pins its first operators.
// Call it once, on one node only: later calls return [ErrHasCluster]. To finish an
// interrupted Init, call it again with the same operators. With [Config].Replica, call it on
// the node that leads the host's log: others return fsm.WrongState, which names the leader.
//
// The cluster gets the newest command version of this build, so nodes of builds that do not
// read it cannot join.
func (n *Node) Init(ctx context.Context, options InitOptions) (dkek.ClusterID, error) {
	return n.initCluster(ctx, false, options)
}

// initCluster is Init. hostChecked says that no server of the host has an older build.
func (n *Node) initCluster(ctx context.Context, hostChecked bool, options InitOptions) (dkek.ClusterID, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	resuming := n.isInitInterrupted()
	if err := n.checkCanEnterCluster(); err != nil && !resuming {
		return dkek.ClusterID{}, err
	}
	command, err := n.buildInitCommand(options, resuming, hostChecked)
	if err != nil {
		return dkek.ClusterID{}, err
	}
	if err := n.checkHostLeader(ctx); err != nil { // before anything is written that would prevent a join
		return dkek.ClusterID{}, fmt.Errorf("node: init: %w", err)
	}
	if !resuming {
		set := fsm.OperatorSet{Cluster: command.Cluster, Number: 1, Approvals: command.Approvals, Operators: command.Operators}
		if err := n.pins.PinInitial(set); err != nil {
			return dkek.ClusterID{}, err
		}
		if err := n.saveClusterID(command.Cluster); err != nil {
			return dkek.ClusterID{}, err
		}
		if err := n.enter(ctx, command.Cluster); err != nil {
			return dkek.ClusterID{}, err
		}
	}
	m, err := n.local.Membership()
	if err != nil {
		return dkek.ClusterID{}, err
	}
	if group, own := m.Log.(members.RaftGroup); own {
		if err := group.Bootstrap(ctx); err != nil && !errors.Is(err, replog.ErrInitialised) {
			return dkek.ClusterID{}, fmt.Errorf("node: init: %w", err)
		}
	}
	if _, err := n.local.ProposeAsSelf(ctx, command); err != nil && !errors.Is(err, fsm.Exists) {
		return dkek.ClusterID{}, fmt.Errorf("node: init: %w", err)
	}
	// The cluster exists, so Init does not fail any more: the status says if an upgrade is left to do.
	if err := n.local.UpgradeNewCluster(ctx); err != nil {
		n.local.Logger().Info("the new cluster does not have the newest command version yet", "reason", err)
	}
	return command.Cluster, nil
}

// Pins returns the members and operators as this node knows them: the content of a cluster file. Both lists are empty
// while the node is in no cluster. Write the file once, after [Node.Init]. From then on package operator keeps it up
// to date, and believes no single node.
func (n *Node) Pins() (api.Cluster, api.OperatorSet) { return n.api.ClusterAndPinnedOperators() }

// isInitInterrupted reports whether an Init was interrupted: the operators are pinned, but their
// cluster does not exist yet.
func (n *Node) isInitInterrupted() bool {
	if !n.local.IsMember() || n.members.Directory.SeedNodes.Load() != nil {
		return false
	}
	_, exists := n.local.View().Cluster()
	return !exists
}

// buildInitCommand checks the options with the rules of the state before anything is written.
func (n *Node) buildInitCommand(options InitOptions, resuming, hostChecked bool) (*fsm.Init, error) {
	// A replica of an older build would skip that Init and go on without the cluster. At a raise of the version it stops.
	if options.Policy.DualControl && n.config.Replica != nil && !hostChecked {
		return nil, fmt.Errorf("node: init: %w", &fsm.Error{
			Code:    fsm.BadRequest,
			Message: "a cluster on a host's log begins without dual control: turn it on afterwards, with nodectl operator policy --dual-control",
		})
	}
	if options.Policy.RequireAudit && !n.config.reportedSettings().RequiredSink {
		return nil, local.BadRequest("a cluster can start with required auditing only on a node with a required audit sink")
	}
	if options.Policy.RequireAudit && n.config.Replica != nil && !hostChecked {
		return nil, local.BadRequest("a cluster on a host's log must start without required auditing: " +
			"turn it on afterwards, with nodectl operator policy --require-audit")
	}
	command := &fsm.Init{
		Name: options.Name, Member: n.newMember(), Operators: approval.NormaliseOperators(options.Operators),
		Approvals: max(options.Approvals, 1), Policy: options.Policy, Hosted: n.config.Replica != nil,
	}
	if command.RebuiltFrom = options.RebuiltFrom; len(command.RebuiltFrom) > 0 {
		if command.Hosted && (!hostChecked || len(n.config.LogKeys) > 0) { // a replica of an older build would skip this Init
			return nil, local.BadRequest("a cluster on a host's log cannot begin as a rebuild if the log needs a key, " +
				"or without a plan for all its servers: import its DKEK and keys one step at a time")
		}
		command.Policy.Rebuilding = true
	}
	if command.Name == "" {
		command.Name = "custodian"
	}
	rand.Read(command.Cluster[:])
	if resuming {
		command.Cluster = n.Cluster()
	}
	trial := fsm.Command{Header: fsm.Header{Request: local.NewRequestID(), Time: n.local.Now().UnixMilli(), Actor: n.local.Actor()}, Body: command}
	if err := fsm.Validate(fsm.New().State(), trial); err != nil {
		return nil, fmt.Errorf("node: init: %w", err)
	}
	if set := (fsm.OperatorSet{Cluster: command.Cluster, Number: 1, Approvals: command.Approvals, Operators: command.Operators}); resuming &&
		n.pins.Current().Digest() != set.Digest() {
		return nil, fmt.Errorf("node: init: this node began a cluster with other operators: give the same operators again, or begin with an empty data folder")
	}
	return command, nil
}

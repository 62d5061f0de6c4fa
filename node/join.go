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
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// A node enters a cluster by joining one ([Node.Join]) or by creating one ([Node.Init]). Either way, it pins the
// operators, saves the cluster's ID and then starts as a member.
//
// An operator set is a numbered version of the list of operators. Each set is approved by the one before it, so the
// sets form a chain. A join token names one set, from which the joining node can verify all later ones.
//
// If Config.Replica is set, the node has no Raft group of its own. It is embedded in another program, the host, and
// uses the host's Raft log. Each of the host's servers then has a replica of the cluster's state.

// joinRequest is what a joining node sends in the join protocol.
type joinRequest struct {
	Cluster dkek.ClusterID `cbor:"1,keyasint"`
	Member  fsm.NewMember  `cbor:"2,keyasint"`
	Signed  fsm.Signed     `cbor:"3,keyasint"` // the joiner's fsm.JoinStatement
	// Govern is the number of the operator set that the token names. The joining node
	// does not need earlier sets, and all of them together could be too large.
	Govern uint64 `cbor:"4,keyasint"`
}

// joinResponse is what a member sends to a node that it has admitted.
type joinResponse struct {
	Sponsors []members.SeedNode      `cbor:"1,keyasint"` // the other members, for the new node to contact
	Chain    []fsm.OperatorSetRecord `cbor:"2,keyasint"` // the operator sets from joinRequest.Govern onwards
}

// Join makes this node a member of the cluster that issued the token. A token is valid for one node.
//
// Join returns once the node has been admitted as a non-voter. The node then catches up and becomes a voter in the
// background. If that is interrupted, it resumes when the node is opened again.
//
// With [Config].Replica, a node cannot join while its own program leads the host's log. If the log implements
// [HostTransfer], Join transfers the leadership first.
func (n *Node) Join(ctx context.Context, token *api.JoinToken) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := n.checkCanEnterCluster(); err != nil {
		return err
	}
	if n.config.Replica != nil {
		// A replica that has missed the cluster's first entries in the host's log cannot build the state.
		if err := hostlog.CheckFirstEntries(n.config.Replica.host); err != nil {
			return fmt.Errorf("node: join: %w", err)
		}
	}
	n.maybeTransferLeadership(ctx) // no node can be admitted while the leader's node is outside the cluster
	cluster := dkek.ClusterID(token.Cluster)
	response, err := n.sendJoinRequest(ctx, cluster, token)
	if err != nil {
		return err
	}

	// The member is not trusted. Its chain of operator sets is accepted only if it contains the set whose digest
	// the operator put in the token.
	setNumber, setDigest := token.Govern, dkek.Hash(token.Operators)
	if err := n.pins.PinFromJoinToken(cluster, response.Chain, setNumber, setDigest); err != nil {
		return fmt.Errorf("node: join: %w", err)
	}
	if err := n.members.Directory.SaveSeedNodes(response.Sponsors); err != nil {
		return err
	}
	if err := n.saveClusterID(cluster); err != nil {
		return err
	}
	return n.enterCluster(ctx, cluster)
}

// sendJoinRequest signs a join request and sends it to the member that the token names.
func (n *Node) sendJoinRequest(ctx context.Context, cluster dkek.ClusterID,
	token *api.JoinToken) (joinResponse, error) {
	member := n.newMember()
	signed, err := fsm.SignStatement(n.local.CurrentKey().Signer, fsm.DomainJoin, &fsm.JoinStatement{
		Cluster: cluster, Token: tokenFingerprint(token), Member: member,
	})
	if err != nil {
		return joinResponse{}, err
	}
	body, err := local.WireEncoder.Marshal(
		joinRequest{Cluster: cluster, Member: member, Signed: signed, Govern: token.Govern})
	if err != nil {
		return joinResponse{}, err
	}
	responseBody, err := transport.Join(ctx, transport.JoinAttempt{
		Network: n.config.Network, Identity: n.local.CurrentKey().TLS, TokenSecret: token.Secret[:], Body: body,
		Seed: transport.Peer{Fingerprint: transport.Fingerprint(token.Fingerprint), Addr: token.Address},
	})
	if err != nil {
		return joinResponse{}, fmt.Errorf("node: join: %w", local.FromWireError(err))
	}
	var response joinResponse
	if err := local.WireDecoder.Unmarshal(responseBody, &response); err != nil {
		return joinResponse{}, fmt.Errorf("node: join: invalid response from the cluster: %w; "+
			"check that this node runs the same release as the members", err)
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

// handleJoin serves the join protocol. It runs on every member, not only on the leader.
func (n *Node) handleJoin(ctx context.Context, request transport.JoinRequest) ([]byte, error) {
	if recovery.IsRestoreNotice(request) {
		err := n.fencer.HandleRestoreNotice(ctx, n.pins.NewestIn(n.local.View()), request)
		return nil, local.ToWireError(err)
	}
	response, err := n.admitMember(ctx, request)
	if err != nil {
		return nil, local.ToWireError(err)
	}
	return local.WireEncoder.Marshal(response)
}

// admitMember validates a join request and adds its sender to the cluster. It is idempotent.
func (n *Node) admitMember(ctx context.Context, request transport.JoinRequest) (joinResponse, error) {
	var body joinRequest
	if err := local.WireDecoder.Unmarshal(request.Body, &body); err != nil {
		return joinResponse{}, &transport.RemoteError{Code: transport.CodeMalformed,
			Message: "the join request is malformed: check that the joining node runs the same release as the members"}
	}
	if body.Cluster != n.Cluster() {
		return joinResponse{}, &fsm.Error{
			Code: fsm.NotFound,
			Message: fmt.Sprintf("the contacted node belongs to cluster %s, but the join token is for cluster %s: "+
				"create a new token on a member of the cluster that you want to join",
				n.Cluster(), body.Cluster),
		}
	}
	if fsm.FingerprintOf(body.Member.Public) != dkek.Fingerprint(request.Peer) {
		return joinResponse{}, &fsm.Error{Code: fsm.NotAllowed, Message: "malformed request: " +
			"the node key in the join request is not the key that the joining node connected with"}
	}
	// On a host's log, the joining node's program must already be one of the host's Raft servers.
	if err := n.members.AwaitInHostLog(ctx, body.Member.Name); err != nil {
		return joinResponse{}, err
	}

	// A node that missed the response retries, and is then already a member. The retry only has to wait for the
	// audit record of the admission.
	member, ok := n.local.View().Member(body.Member.ID)
	if ok && member.Fingerprint == dkek.Fingerprint(request.Peer) {
		if err := n.local.AwaitAudit(ctx); err != nil {
			return joinResponse{}, err
		}
		return n.buildJoinResponse(body), nil
	}

	token := dkek.Fingerprint(request.TokenFingerprint)
	if err := n.checkJoinToken(ctx, token); err != nil {
		return joinResponse{}, err
	}
	if err := n.members.CheckJoinConflict(body.Member); err != nil {
		return joinResponse{}, err
	}
	command := &fsm.MemberAdd{Member: body.Member, Token: token, Signed: body.Signed}
	if _, err := n.local.ProposeAsSelf(ctx, command); err != nil {
		return joinResponse{}, err
	}
	return n.buildJoinResponse(body), nil
}

func (n *Node) buildJoinResponse(body joinRequest) joinResponse {
	view := n.local.View()
	var response joinResponse
	for m := range view.Members() {
		if m.ID != body.Member.ID {
			response.Sponsors = append(response.Sponsors,
				members.SeedNode{Node: m.ID.String(), Fingerprint: m.Fingerprint.String(), Addr: m.Addr})
		}
	}
	for record := range view.OperatorChanges(body.Govern) {
		response.Chain = append(response.Chain, *record)
	}
	return response
}

// checkJoinToken returns an error unless the state contains the join token. Anyone can generate a key and sign a
// join request, so this check must precede any proposal to the log.
func (n *Node) checkJoinToken(ctx context.Context, token dkek.Fingerprint) error {
	if _, ok := n.local.View().Token(token); ok {
		return nil
	}
	view, err := n.local.LatestView(ctx) // the token may be newer than this node's state
	if err != nil {
		return err
	}
	if _, ok := view.Token(token); !ok {
		return &fsm.Error{Code: fsm.NotFound,
			Message: "the join token is unknown, already used or expired: repeat the command that adds this node"}
	}
	return nil
}

// newMember describes this node for the command that makes it a member.
func (n *Node) newMember() fsm.NewMember {
	return fsm.NewMember{ID: n.local.ID(), Name: n.local.Name(), Public: n.local.CurrentKey().SPKI,
		Addr: n.local.AdvertiseAddress(), ReadsTo: n.local.MaxCommandVersion()}
}

// checkCanEnterCluster returns an error if the node is closed, is sealed, has stopped, or is already in a cluster.
func (n *Node) checkCanEnterCluster() error {
	if err := n.local.Context().Err(); err != nil {
		return replog.ErrClosed
	}
	if err := n.Sealed(); err != nil {
		return err
	}
	if err := n.Err(); err != nil { // for example, the node was removed
		return err
	}
	if n.local.IsMember() || n.local.HeldErr() != nil {
		return local.ErrHasCluster
	}
	return nil
}

// saveClusterID records in the identity file that this node belongs to cluster.
func (n *Node) saveClusterID(cluster dkek.ClusterID) error {
	return n.local.UpdateIdentity(func(identity *local.Identity) bool {
		identity.Cluster = cluster
		return true // the identity has changed
	})
}

// InitOptions describe the cluster that [Node.Init] creates.
type InitOptions struct {
	// Name is the name of the cluster. It must match [a-z0-9][a-z0-9-]{0,62}. The default is "custodian".
	Name string
	// Operators lists the people who approve ceremonies, with the public keys from nodectl person new. There must
	// be at least one. Their private keys should not be stored on any node.
	Operators []Operator
	// Approvals is the number of operators who must approve a ceremony. Zero means two, or one if there is only one
	// operator.
	Approvals int
	// Policy is the initial policy. The zero value suits most clusters. Dual control is turned on if more than one
	// approval is required, unless NoDualControl is set.
	Policy Policy
	// NoDualControl leaves Policy.DualControl as it is. Without dual control, one operator can grant access to any key,
	// and destroy it.
	NoDualControl bool
}

// Init creates a cluster with this node as its only member, and pins its first operators.
// Call it once, on one node only: later calls return [ErrHasCluster]. To finish an
// interrupted Init, call it again with the same operators. With [Config].Replica, call it on
// the node that leads the host's log: others return fsm.WrongState, which names the leader.
//
// The cluster uses the newest command version of this build, so nodes whose build does not support that version
// cannot join.
func (n *Node) Init(ctx context.Context, options InitOptions) (dkek.ClusterID, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	resuming := n.isInitInterrupted()
	if err := n.checkCanEnterCluster(); err != nil && !resuming {
		return dkek.ClusterID{}, err
	}
	if err := n.checkInitFeatures(options); err != nil {
		return dkek.ClusterID{}, err
	}
	command, err := n.buildInitCommand(ctx, options, resuming)
	if err != nil {
		return dkek.ClusterID{}, err
	}
	// Check before writing anything. The writes below bind this node to the new cluster, so a node that was refused
	// after them could no longer join another cluster.
	if err := n.checkHostLeader(ctx); err != nil {
		return dkek.ClusterID{}, fmt.Errorf("node: init: %w", err)
	}

	// Set up this node as a member, unless an interrupted Init has already done so.
	if !resuming {
		if err := n.pins.PinInitial(initialOperatorSet(command)); err != nil {
			return dkek.ClusterID{}, err
		}
		if err := n.saveClusterID(command.Cluster); err != nil {
			return dkek.ClusterID{}, err
		}
		if err := n.enterCluster(ctx, command.Cluster); err != nil {
			return dkek.ClusterID{}, err
		}
	}

	// Create the cluster in the log. ErrInitialised and Exists mean that an interrupted Init has completed that step.
	m, err := n.local.Membership()
	if err != nil {
		return dkek.ClusterID{}, err
	}
	if group, hasOwnRaft := m.Log.(members.RaftGroup); hasOwnRaft {
		if err := group.Bootstrap(ctx); err != nil && !errors.Is(err, replog.ErrInitialised) {
			return dkek.ClusterID{}, fmt.Errorf("node: init: %w", err)
		}
	}
	if _, err := n.local.ProposeAsSelf(ctx, command); err != nil && !errors.Is(err, fsm.Exists) {
		return dkek.ClusterID{}, fmt.Errorf("node: init: %w", err)
	}

	// The cluster now exists, so a failed upgrade must not fail Init. The status shows that it is outstanding.
	if err := n.local.UpgradeNewCluster(ctx); err != nil {
		n.local.Logger().Info("the cluster was created, but its newest features are not enabled yet: "+
			"the cluster's status shows what is needed", "reason", err)
	}
	return command.Cluster, nil
}

// Pins returns the content of a cluster file: the members and the operators, as known to this node. Both lists are
// empty while the node is not in a cluster. Write the file once, after [Node.Init]. Package operator then keeps it
// up to date without trusting any single node.
func (n *Node) Pins() (api.Cluster, api.OperatorSet) { return n.api.ClusterAndPinnedOperators() }

// isInitInterrupted reports whether Init has set up this node, but the state does not contain the cluster yet.
// A node that has just joined also has no cluster in its state, but it has the seed nodes from its joinResponse.
func (n *Node) isInitInterrupted() bool {
	if !n.local.IsMember() || n.members.Directory.SeedNodes.Load() != nil {
		return false
	}
	_, exists := n.local.View().Cluster()
	return !exists
}

// checkInitFeatures rejects the features with which this node cannot create a cluster.
func (n *Node) checkInitFeatures(options InitOptions) error {
	if options.Policy.RequireAudit && !n.config.reportedSettings().RequiredSink {
		return local.BadRequest(
			"cannot create a cluster that requires auditing: configure a required audit sink on this node first")
	}
	return nil
}

// buildInitCommand builds the command that creates the cluster, and validates it against an empty state, so that
// invalid options are rejected before anything is written. If resuming is true, it reuses the cluster ID of the
// interrupted Init and requires the same operators.
func (n *Node) buildInitCommand(ctx context.Context, options InitOptions, resuming bool) (*fsm.Init, error) {
	command := &fsm.Init{
		Name: options.Name, Member: n.newMember(), Operators: approval.NormaliseOperators(options.Operators),
		Policy: options.Policy, Hosted: n.config.Replica != nil,
	}
	command.Approvals = approval.InitialApprovals(len(options.Operators), options.Approvals)
	if command.Approvals > 1 && !options.NoDualControl {
		command.Policy.DualControl = true
	}
	command.RebuiltFrom = local.RebuiltFromForTest(ctx)
	if len(command.RebuiltFrom) > 0 {
		command.Policy.Rebuilding = true
	}
	if command.Name == "" {
		command.Name = "custodian"
	}
	rand.Read(command.Cluster[:])
	if resuming {
		command.Cluster = n.Cluster()
	}

	trial := fsm.Command{
		Header: fsm.Header{Request: local.NewRequestID(), Time: n.local.Now().UnixMilli(), Actor: n.local.Actor()},
		Body:   command,
	}
	if err := fsm.Validate(fsm.New().State(), trial); err != nil {
		return nil, fmt.Errorf("node: init: %w", err)
	}
	if resuming && n.pins.Current().Digest() != initialOperatorSet(command).Digest() {
		return nil, fmt.Errorf("node: init: this node already started to create a cluster with other operators: " +
			"specify the same operators again, or start with an empty data directory")
	}
	return command, nil
}

func initialOperatorSet(command *fsm.Init) fsm.OperatorSet {
	return fsm.OperatorSet{Cluster: command.Cluster, Number: 1, Approvals: command.Approvals,
		Operators: command.Operators}
}

// Leave removes this node permanently from its cluster. The node stops soon after: see
// [Node.Done]. The call is refused if too few reachable members would remain.
func (n *Node) Leave(ctx context.Context, reason string) error { return n.members.Leave(ctx, reason) }

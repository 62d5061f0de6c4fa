package httpapi

import (
	"context"
	"errors"
	"net"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// catchUpTimeout is how long a join request waits for the cluster's state to arrive.
	catchUpTimeout = 10 * time.Second
	// defaultJoinTokenTTL is the lifetime of a join token if the request specifies none.
	defaultJoinTokenTTL = time.Hour
)

// The handlers in this file read the replicated state from r.view, a snapshot. r.refreshView updates it to the
// latest state, or falls back to the local state if no quorum responds. r.fresh records whether a quorum confirmed
// it. r.propose commits a command and then reloads r.view, so that the response reflects the change.

func clusterEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.ClusterShow:          withoutBody(showCluster),
		api.ClusterSuccessions:   withoutBody(showSuccessions),
		api.ClusterStatus:        withoutBody(showStatus),
		api.ClusterInit:          withBody(initCluster),
		api.ClusterJoin:          withBody(joinCluster),
		api.ClusterRotate:        withBody(rotateNodeKey),
		api.ClusterReconnect:     withBody(reconnect),
		api.ClusterBackup:        withRawResponse(serveBackup),
		api.ClusterBackupConfirm: withBody(confirmBackup),
		api.ClusterBackupCheck:   withBody(checkBackup),
		api.ClusterResetTime:     withBody(resetTime),
		api.ClusterUpgrade:       withBody(upgradeCluster),
		api.MemberList:           withoutBody(showMembers),
		api.MemberRemove:         withBody(removeMember),
		api.TokenList:            withoutBody(listTokens),
		api.TokenCreate:          withBody(createToken),
		api.TokenRemove:          withBody(removeToken),
		api.SecretSeal:           withSecrets(1, enterSeal),
	}
}

func showCluster(ctx context.Context, r *request) (api.Cluster, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Cluster{}, err
	}
	// Poll the other members for their status reports, which the node caches.
	r.node.RefreshReports(ctx, r.view)
	return r.server.clusterInfo(r.view), nil
}

// showStatus returns the status even if the node is sealed, belongs to no cluster or has no quorum. With
// a quorum it uses the latest state, so that it does not recommend a step that has just been taken at
// another node.
func showStatus(ctx context.Context, r *request) (api.Status, error) {
	if err := r.refreshAnyView(ctx); err != nil {
		r.view = r.node.View()
	}
	status := r.server.Status(ctx, r.view, r.fresh)
	if r.server.predatesShareCheck(r.view) && r.fresh {
		if err := r.refreshAnyView(ctx); err == nil {
			status = r.server.cachedStatus(r.view, r.fresh)
		}
	}
	// A digest of a setting could confirm a guessed secret, so only a caller on the node's Unix socket receives them.
	if r.caller.Role == api.Socket {
		status.Node.SettingDigests = r.server.settings.Digests
	}
	return status, nil
}

// initCluster creates a cluster without a plan. Only a plan, which the operators have signed, can leave dual control
// off in a cluster that requires several approvals.
func initCluster(ctx context.Context, r *request, q *api.InitRequest) (api.InitResponse, error) {
	q.Approvals = approval.InitialApprovals(len(q.Operators), q.Approvals)
	q.DualControl = q.DualControl || q.Approvals > 1
	return r.createCluster(ctx, q, fsm.Init{})
}

// createCluster creates a cluster with this node as its first member. A retry succeeds, with Before set
// in the response.
//
// command holds the settings that only a signed plan can specify, and the rest comes from q.
func (r *request) createCluster(ctx context.Context, q *api.InitRequest, command fsm.Init) (api.InitResponse, error) {
	command.Name, command.Approvals, command.Policy.DualControl = q.Name, q.Approvals, q.DualControl
	for _, o := range q.Operators {
		command.Operators = append(command.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	err := r.server.lifecycle.InitCluster(ctx, command)
	isRetry := errors.Is(err, local.ErrHasCluster) &&
		r.matchesExistingCluster(q, approval.NormaliseOperators(command.Operators))
	if err != nil && !isRetry {
		return api.InitResponse{}, err
	}
	r.view = r.node.View()
	return api.InitResponse{Cluster: r.server.clusterInfo(r.view), Operators: r.server.pinnedOperators(),
		Before: isRetry}, nil
}

// matchesExistingCluster reports whether this node's cluster still has its first operator set, and has
// the settings and operators that q requests. If so, q is treated as a retry.
func (r *request) matchesExistingCluster(q *api.InitRequest, operators []fsm.Operator) bool {
	cluster, ok := r.node.View().Cluster()
	if !ok || cluster.Operators.Number != 1 {
		return false
	}
	sameSettings := cluster.Name == q.Name && cluster.Policy.DualControl == q.DualControl &&
		cluster.Operators.Approvals == q.Approvals
	if !sameSettings || len(cluster.Operators.Operators) != len(operators) {
		return false
	}
	for _, o := range operators {
		known, ok := cluster.Operators.Find(o.Fingerprint())
		if !ok || known.Name != o.Name {
			return false
		}
	}
	return true
}

// joinCluster joins the cluster that issued the join token. If the node already belongs to that cluster,
// the request succeeds, with Before set in the response.
func joinCluster(ctx context.Context, r *request, q *api.JoinRequest) (api.JoinResponse, error) {
	token, err := api.ParseJoinToken(q.Token)
	if err != nil {
		return api.JoinResponse{}, local.Malformed("%v", err)
	}
	defer clear(token.Secret[:])

	err = r.server.lifecycle.Join(ctx, token)
	isRetry := errors.Is(err, local.ErrHasCluster) && r.node.ClusterID() == token.Cluster
	var mismatch *transport.FingerprintError
	if errors.As(err, &mismatch) {
		return api.JoinResponse{}, &api.Error{Code: api.CodeExpired,
			Message: "the join token is stale: " + err.Error(),
			Hint: "repeat the command that adds this node: " +
				"the node at this token's address has rotated its key, or is a different node"}
	}
	if ctx.Err() == nil && isDialError(err) {
		return api.JoinResponse{}, &api.Error{Code: api.CodeInternal, Message: err.Error(),
			Hint: "this node cannot reach the member named in the join token: check that member and the firewalls, " +
				"and repeat the command that adds this node"}
	}
	if errors.Is(err, replog.ErrRemoved) { // the error explains how the node can join again
		return api.JoinResponse{}, &api.Error{Code: api.CodeWrongState, Message: err.Error()}
	}
	if err != nil && !isRetry {
		return api.JoinResponse{}, err
	}

	r.awaitMembership(ctx)
	response := api.JoinResponse{Cluster: r.server.clusterInfo(r.view), Node: r.node.ID().String(), Before: isRetry}
	response.Cluster.ID = r.node.ClusterID().String()
	return response, nil
}

func isDialError(err error) bool {
	var opErr *net.OpError
	return errors.Is(err, syscall.ECONNREFUSED) || (errors.As(err, &opErr) && opErr.Op == "dial")
}

// awaitMembership waits for up to catchUpTimeout until the local state lists this node as a member. It
// updates r.view.
func (r *request) awaitMembership(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, r.node.ScaleTimeout(catchUpTimeout))
	defer cancel()
	m, err := r.node.Membership()
	if err != nil {
		return
	}
	for {
		changed := m.Log.AppliedChanged()
		r.view = r.node.View()
		if _, ok := r.view.Member(r.node.ID()); ok {
			return
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

func showMembers(ctx context.Context, r *request) (api.Members, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Members{}, err
	}
	r.node.RefreshReports(ctx, r.view)
	return api.Members{Members: r.server.memberRows(r.view, newLogTimes(r.view))}, nil
}

// removeMember removes a member from the cluster. Two flags override safety checks: q.AcceptLoss accepts that too
// few shares of the DKEK may remain, and q.AcceptLastCopy that the member's device may be the last one for a key.
func removeMember(ctx context.Context, r *request, q *api.MemberRemoveRequest) (api.Ack, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Ack{}, err
	}

	// A retry finds that the member has already been removed, and only waits for the delivery of the audit
	// record. An ordinary removal succeeds even if that delivery fails, but one that risks the DKEK does not.
	if id, err := parseNodeID(q.Node); err == nil {
		if removed, ok := r.view.Removed(id); ok {
			auditErr := r.node.AwaitAudit(ctx)
			if q.AcceptLoss {
				return api.Ack{Index: removed.Index}, auditErr
			}
			return api.Ack{Index: removed.Index, AuditPending: auditErr != nil}, nil
		}
	}

	m, err := local.FindMemberExact(r.view, q.Node)
	if err != nil {
		return api.Ack{}, err
	}
	removal := &fsm.MemberRemove{Node: m.ID, Reason: "removed by " + r.caller.Name, AcceptLoss: q.AcceptLoss}
	if q.AcceptLoss {
		removal.Reason += ", who accepted that too few good shares may remain"
	} else if q.AcceptLastCopy {
		removal.Reason += ", who accepted that it may have the last copy of quarantined keys"
		ctx = members.WithLastCopyAccepted(ctx)
	}
	if err := r.propose(ctx, removal); err != nil {
		return api.Ack{}, err
	}
	return api.Ack{Index: r.view.Index()}, nil
}

func rotateNodeKey(ctx context.Context, r *request, q *api.RotateNodeKeyRequest) (api.RotateNodeKeyResponse, error) {
	if q.Node != "" && q.Node != r.node.Name() && q.Node != r.node.ID().String() {
		return api.RotateNodeKeyResponse{}, local.Malformed(
			"this is node %s (%s), not %.64s: nothing was changed; send the request to that node's own socket",
			r.node.Name(), r.node.ID(), q.Node)
	}
	f, err := r.server.parts.Members.RotateNodeKey(ctx)
	if err != nil {
		return api.RotateNodeKeyResponse{}, err
	}
	return api.RotateNodeKeyResponse{Fingerprint: f.String()}, nil
}

func listTokens(ctx context.Context, r *request) (api.Tokens, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Tokens{}, err
	}
	tokens := []api.Token{}
	for t := range r.view.Tokens() {
		tokens = append(tokens, tokenToWire(r.view, t))
	}
	return api.Tokens{Tokens: tokens}, r.rejectUnconfirmedEmpty(len(tokens), "join tokens")
}

func tokenToWire(view *fsm.View, t *fsm.Token) api.Token {
	return api.Token{Fingerprint: t.Fingerprint.String(), Name: t.Name, ExpiresAt: local.FromLogTime(t.Expires),
		Made: attributionToWire(view, t.Made)}
}

// createToken registers a join token. The caller generates the token and sends only its fingerprint.
func createToken(ctx context.Context, r *request, q *api.TokenCreateRequest) (api.Token, error) {
	fingerprint, err := parseFingerprint(q.Fingerprint)
	if err != nil {
		return api.Token{}, err
	}
	ttl := time.Duration(q.ExpiresSeconds) * time.Second
	switch {
	case q.ExpiresSeconds == 0:
		ttl = defaultJoinTokenTTL
	case q.ExpiresSeconds < 60 || q.ExpiresSeconds > int64(fsm.MaxJoinTokenTTL/time.Second):
		return api.Token{}, local.Malformed("expires_seconds must be between 60 and %d",
			int64(fsm.MaxJoinTokenTTL/time.Second))
	}
	if q.Name == "" {
		q.Name = fsm.DefaultTokenName(fingerprint)
	}

	if err := r.refreshView(ctx); err != nil {
		return api.Token{}, err
	}
	// A retry would compute a different expiry time, and so propose a different command. An existing token
	// with the same fingerprint and name is therefore returned as it is.
	token, ok := r.view.Token(fingerprint)
	if !ok || token.Name != q.Name {
		body := &fsm.TokenCreate{Fingerprint: fingerprint, Name: q.Name,
			Expires: r.node.ComputeExpiry(r.view, ttl, fsm.MaxJoinTokenTTL)}
		if err := r.propose(ctx, body); err != nil {
			return api.Token{}, err
		}
		token, ok = r.view.Token(fingerprint)
	}
	if !ok {
		return api.Token{}, &fsm.Error{Code: fsm.NotFound,
			Message: "the join token has already been used or removed: create another"}
	}
	// A retry has skipped the proposal, but must still wait for the delivery of the audit record.
	return tokenToWire(r.view, token), r.node.AwaitAudit(ctx)
}

// removeToken revokes the join token that is identified by a unique prefix of its fingerprint.
func removeToken(ctx context.Context, r *request, q *api.TokenRemoveRequest) (api.Ack, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Ack{}, err
	}
	var found []*fsm.Token
	for t := range r.view.Tokens() {
		if q.Fingerprint != "" && strings.HasPrefix(t.Fingerprint.String(), q.Fingerprint) {
			found = append(found, t)
		}
	}
	if len(found) == 0 {
		return api.Ack{}, &fsm.Error{Code: fsm.NotFound,
			Message: "no join token matches that fingerprint: it may have expired, or been used or removed"}
	}
	if len(found) > 1 {
		return api.Ack{}, local.Malformed("%d join tokens match %.64s: specify the full fingerprint",
			len(found), q.Fingerprint)
	}
	if err := r.propose(ctx, &fsm.TokenRemove{Fingerprint: found[0].Fingerprint}); err != nil {
		return api.Ack{}, err
	}
	return api.Ack{Index: r.view.Index()}, nil
}

// enterSeal unseals the node with secrets[0], the seal secret under which the node's secrets are encrypted
// on disk. If the node is already unsealed, enterSeal only checks that the secret is correct.
func enterSeal(ctx context.Context, r *request, secrets []*secret.Bytes) (api.Health, error) {
	seal, err := secret.ReadKey(ctx, secret.StaticSource(secrets[0]), "seal secret")
	if err != nil {
		return api.Health{}, local.Malformed("%v", err)
	}
	defer seal.Wipe()

	// Unseal ignores the secret if the node is already unsealed, so CheckSeal compares it with the node's own.
	// If the node was sealed, Unseal has verified the secret, and CheckSeal only serves to record the time of the
	// check. Its error is then ignored.
	wasSealed := r.node.SealedErr() != nil
	if err := r.server.lifecycle.Unseal(ctx, seal); err != nil {
		return api.Health{}, err
	}
	if err := r.server.lifecycle.CheckSeal(seal); err != nil && !wasSealed {
		return api.Health{}, err
	}

	// Wait for the node to start up. Otherwise a healthy node would report that it has no quorum or no
	// device.
	if r.node.IsMember() {
		r.node.AwaitCatchUp(ctx)
		r.server.device.AwaitFirstProbe(ctx)
	}
	return r.server.Health(), nil
}

// findMember looks up a member by its name, its ID or a unique prefix of either. A prefix of an ID must
// have at least [api.ShortestID] digits.
func findMember(view *fsm.View, text string) (*fsm.Member, error) {
	var found []*fsm.Member
	for m := range view.Members() {
		if m.Name == text || m.ID.String() == text {
			return m, nil
		}
		isIDPrefix := len(text) >= api.ShortestID && strings.HasPrefix(m.ID.String(), text)
		if text != "" && (strings.HasPrefix(m.Name, text) || isIDPrefix) {
			found = append(found, m)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return nil, &api.Error{Code: api.CodeNotFound, Message: "no member matches " + local.QuoteInput(text),
			Hint: hints.For(cause.UnknownMember)}
	}
	return nil, &api.Error{Code: api.CodeBadRequest, Message: local.QuoteInput(text) + " matches several members",
		Hint: "specify the full name or ID"}
}

func parseNodeID(text string) (dkek.NodeID, error) {
	var id dkek.NodeID
	if !local.DecodeID(id[:], text) {
		return id, local.Malformed("invalid node ID %.64q: must be 32 hexadecimal digits", text)
	}
	return id, nil
}

func parseFingerprint(text string) (dkek.Fingerprint, error) {
	var f dkek.Fingerprint
	if !local.DecodeID(f[:], text) {
		return dkek.Fingerprint{}, local.Malformed("invalid fingerprint %.80q: must be 64 hexadecimal digits", text)
	}
	return f, nil
}

package transitport

import (
	"net/http"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/login"
	"github.com/keycustodian/keycustodian/node/transit"
)

var errUnknownToken = &api.Error{
	Code: api.CodeForbidden, Message: "no client has this token",
	Hint: hints.For(cause.TokenUnknown),
}

var errRebuilding = &api.Error{
	Code: api.CodeUnavailable, Message: "the cluster is being rebuilt", Hint: hints.For(cause.RebuildUnfinished),
}

// A load balancer sets the header consistencyHeader to requireQuorum to avoid nodes that are cut off from the others.
// If no node accepts the request, the balancer repeats it without the header.
//
// The value is none of Vault's, such as "fail", because clients that send those must still be served without a quorum.
const consistencyHeader, requireQuorum = "X-Vault-Inconsistent", "require-quorum"

// contactTimeout is how long after its last contact with a majority a node accepts a request with requireQuorum. A
// leader that is cut off counts as being in contact until its lease expires, and must refuse within three seconds.
const contactTimeout = 1500 * time.Millisecond

var errQuorumRequired = &api.Error{
	Code: api.CodeNoQuorum, Message: "this node has no quorum, which the request requires",
	Hint: "use another node, or repeat the request without the header " + consistencyHeader,
}

// Authenticate implements [transit.Host]. It accepts a client token or a login session, and reserves the resources
// for the request.
//
// The token is checked against this node's state, so a valid token needs no Raft read barrier. That state may be
// stale, for example if the client has just been added. DecideWithRecheck therefore repeats a failed check against
// the latest state, after a barrier that concurrent requests share (see [local.Node.BatchedLatestView]).
func (p *Port) Authenticate(r *http.Request, token string) (id transit.Identity, err error) {
	isSession := strings.HasPrefix(token, api.SessionPrefix)
	if !isSession && !strings.HasPrefix(token, api.ClientTokenPrefix) { // invalid regardless of the state
		return id, errUnknownToken
	}
	view, err := p.usableView(r)
	if err != nil {
		return id, err
	}
	var session login.Session // for a client token, only session.Client is set
	resolveToken := func(view *fsm.View) (err error) {
		if isSession {
			session, err = p.Logins.VerifySession(view, token)
		} else {
			session.Client, err = p.lookupClient(view, token)
		}
		return err
	}
	if err := p.Node.DecideWithRecheck(r.Context(), view, resolveToken); err != nil {
		return id, p.API.ToAPIError(err)
	}
	if err := p.reserve(r, session.Client.Name); err != nil {
		return id, err
	}
	return p.identity(r, session), nil
}

// identity returns the identity of an authenticated caller. Its Custodian performs key operations with the client's
// permissions. Its expiry, Ends, is that of the session or, for a client token, that of the client.
func (p *Port) identity(r *http.Request, s login.Session) transit.Identity {
	client := s.Client
	id := transit.Identity{Client: client.Name, Subject: s.Subject, Prefixes: client.Prefixes}
	id.Issued, id.Ends = s.Issued, s.Expires
	if id.Ends.IsZero() && client.Ends != 0 {
		// A client token counts as issued at EndSet, the time at which the client's expiry was last set.
		id.Issued, id.Ends = local.FromLogTime(client.EndSet), local.FromLogTime(client.Ends)
	}
	origin := local.Origin{Auth: string(client.Auth), Source: connectionOf(r).RemoteHost(), Subject: s.Subject}
	id.Custodian = newCustodian(&httpapi.Direct{Server: p.API, Client: client, Workload: s.Workload, Origin: origin})
	return id
}

// usableView returns a state that is recent enough for key operations. Its errors result in status 503, which makes
// load balancers and clients try another node. They contain few details, because the caller is unauthenticated.
func (p *Port) usableView(r *http.Request) (*fsm.View, error) {
	if p.Node.SealedErr() != nil {
		return nil, &api.Error{Code: api.CodeSealed, Message: "this node is sealed or starting", Hint: errBusy.Hint}
	}
	if err := p.Node.FencedErr(); err != nil {
		return nil, &api.Error{Code: api.CodeUnavailable, Message: api.Plain(err.Error()),
			Hint: "use the nodes of the recovered cluster"}
	}
	if !p.Node.IsMember() || p.Node.Err() != nil {
		return nil, notReadyError()
	}
	if r.Header.Get(consistencyHeader) == requireQuorum && !p.Node.HadQuorumWithin(contactTimeout) {
		return nil, errQuorumRequired
	}
	view, _, err := p.Node.RecentView(r.Context())
	if err != nil {
		return nil, notReadyError()
	}
	// A rebuild is reported before the token is checked, because the token's client may not have been added again yet.
	// The rebuild may just have finished, so DecideWithRecheck also checks the latest state.
	if view.Rebuilding() && p.Node.DecideWithRecheck(r.Context(), view, local.CheckNotRebuilding) != nil {
		return nil, errRebuilding
	}
	return view, nil
}

func notReadyError() error {
	return &api.Error{Code: api.CodeUnavailable, Hint: errBusy.Hint,
		Message: "this node is starting, has not joined a cluster, or has been without a quorum for too long"}
}

// lookupClient returns the unexpired client to which a token belongs. Operators and members have no tokens.
//
// A token is stored as a hash that includes the cluster ID, and a rebuilt cluster also accepts hashes with its
// predecessors' IDs. The state machine cannot detect that two such hashes belong to the same token. lookupClient
// rejects that token, so that a working token has exactly one client, whose removal revokes it.
func (p *Port) lookupClient(view *fsm.View, token string) (*fsm.Client, error) {
	client, haveClient := view.Client(fsm.TokenFingerprint(p.Node.ClusterID(), token))
	cluster, _ := view.Cluster()
	for _, predecessorID := range cluster.RebuiltFrom {
		inherited, ok := view.Client(fsm.TokenFingerprint(predecessorID, token))
		if !ok {
			continue
		}
		if haveClient {
			return nil, &api.Error{Code: api.CodeForbidden,
				Hint:    "ask an operator to remove one of the clients, or both to revoke the token",
				Message: "the clients " + client.Name + " and " + inherited.Name + " have the same token"}
		}
		client, haveClient = inherited, true
	}
	if !haveClient || client.Auth != fsm.AuthToken || client.Role != fsm.RoleUser {
		return nil, errUnknownToken
	}
	if err := client.CheckEnd(p.Node.ExpiryTime(view)); err != nil {
		return nil, err
	}
	return client, nil
}

// Login implements [transit.Host]. It exchanges a JWT for a session token.
func (p *Port) Login(r *http.Request, role, jwt string) (string, transit.Identity, error) {
	view, err := p.usableView(r)
	if err != nil {
		return "", transit.Identity{}, err
	}
	mount := transit.AuthMountName(r.URL.Path)
	s, err := p.Logins.Login(r.Context(), view, mount, role, jwt, connectionOf(r).RemoteHost())
	if err != nil {
		return "", transit.Identity{}, p.API.ToAPIError(err)
	}
	return s.Token, p.identity(r, s), nil
}

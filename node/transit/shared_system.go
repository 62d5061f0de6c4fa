package transit

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file declares the endpoints below sys/ and auth/ of a node's handler, which all clients share.
//
// In Vault, a mount is the path at which an engine or an auth method is enabled. A node stores no mounts. It treats an
// engine's mount as a prefix of key names, so the mount "db" contains the key "db/tables".
//
// Each endpoint lists a method, a path pattern, a handler and the request's fields with their decoders. In a pattern,
// {any} is a variable that matches any segment.

// nodeAnonymousEndpoints lists the endpoints that a node serves without a token.
var nodeAnonymousEndpoints = slices.Concat(statusEndpoints, []endpoint{
	{opRead, "sys/health", health, healthFields.with(fieldTable{"quorum": supported(asFlag)})},
	{opWrite, "auth/{any}/login", loginAtNode, fieldTable{
		"role": supported(asShortText), "jwt": supported(asText),
		"role_id": supported(asShortText), "secret_id": supported(asText),
	}},
})

// These are the reasons that a node gives for refusing an unsupported operation.
var (
	noChildren = "child tokens: " + hints.For(cause.TransitChildToken)
	noRevoking = "revoke-self: " + hints.For(cause.TransitRevoke)
	noMounts   = "a mount path is only a prefix of key names and has no settings; " + hints.For(cause.TransitUnmount)
)

// nodeEndpoints lists a node's endpoints below sys/ and auth/ that require a token.
var nodeEndpoints = slices.Concat(commonEndpoints, []endpoint{
	{opWrite, "sys/mounts/{any}", acceptMount, mountFields},
	{opRead, "auth/token/lookup-self", lookupIdentity, ownTokenField},
	{opWrite, "auth/token/lookup-self", lookupIdentity, ownTokenField},
	{opWrite, "auth/token/renew-self", renewIdentity,
		ownTokenField.with(fieldTable{"increment": noEffect(asLifetime)})},
	{opWrite, "auth/token/renew", renewIdentityByToken,
		tokenField.with(fieldTable{"increment": noEffect(asLifetime)})},

	{opDelete, "sys/mounts/{any}", notSupported("unmounting: " + noMounts), nil},
	{opWrite, "sys/mounts/{any}/tune", notSupported("tuning: " + noMounts), nil},
	{opWrite, "auth/token/create", notSupported(noChildren), nil},
	{opWrite, "auth/token/create-orphan", notSupported(noChildren), nil},
	{opWrite, "auth/token/revoke-self", notSupported(noRevoking), nil},
	{opWrite, "auth/{any}/role/{any}", notSupported(
		"roles: clients take the place of roles; " + hints.For(cause.TransitRole)), nil},
})

// joinLoginMount joins the segments of MOUNT in auth/MOUNT/login, so that a mount with slashes matches one variable.
func joinLoginMount(path []string) []string {
	last := len(path) - 1
	hasMountSegments := last > 2 // at least two segments lie between the first and the last
	if hasMountSegments && path[0] == "auth" && path[last] == "login" {
		return []string{"auth", strings.Join(path[1:last], "/"), "login"}
	}
	return path
}

// loginAtNode implements Vault's auth methods jwt, kubernetes and approle. The fields select the method, regardless of
// the mount.
func loginAtNode(s *server, _ context.Context, q *request) (*response, error) {
	role, jwt := q.fields.text("role"), strings.TrimSpace(q.fields.text("jwt")) // files often end with a line break
	roleID, secretID := q.fields.text("role_id"), strings.TrimSpace(q.fields.text("secret_id"))
	switch {
	case jwt != "" && secretID == "":
		clientName := cmp.Or(role, AuthMountName(q.http.URL.Path)) // without a role, the mount names the client
		sessionToken, identity, err := s.host.Login(q.http, clientName, jwt)
		if err != nil {
			return nil, translate(err).withReason(reasonLogin)
		}
		return identity.leaseResponse(sessionToken), nil
	case roleID != "" && secretID != "" && jwt == "":
		return s.loginWithAppRole(q.http, roleID, secretID)
	}
	return nil, invalid("missing credentials: specify either role and jwt, or role_id and secret_id")
}

// loginWithAppRole checks that roleID is a client's name and that secretID is that client's token. It creates no
// session: the response contains the same token.
func (s *server) loginWithAppRole(r *http.Request, roleID, secretID string) (*response, error) {
	err := s.authenticate(r, secretID) // sets s.identity
	isOtherClient := err == nil && s.identity.Client != roleID
	if isDenied(err) || isOtherClient {
		return nil, refuse(http.StatusForbidden, "permission denied: invalid role or secret ID: "+
			"role_id must be a client's name, and secret_id its token. %s",
			hints.For(cause.LoginDenied)).withReason(reasonLogin)
	}
	if err != nil {
		return nil, err
	}
	return s.identity.leaseResponse(secretID), nil
}

// mounts derives the client's mounts from the key name prefixes that it may use, by cutting each at its last slash.
// For example, both "db/" and "db/tab" yield the mount "db". A prefix without a slash yields none.
func (id Identity) mounts() mounts {
	all := mounts{}
	for _, prefix := range id.Prefixes {
		if end := strings.LastIndex(prefix, "/"); end > 0 {
			all[prefix[:end]] = mount{Prefix: prefix[:end]}
		}
	}
	return all
}

// mayUseMount reports whether path is one of the client's mounts, or lies within one of its permitted prefixes.
func (id Identity) mayUseMount(path string) bool {
	_, isMount := id.mounts()[path]
	return isMount || slices.ContainsFunc(id.Prefixes, func(p string) bool { return strings.HasPrefix(path+"/", p) })
}

// mayUseKeysUnder reports whether any key name with the given prefix is among the client's permitted names.
func (id Identity) mayUseKeysUnder(prefix string) bool {
	return slices.ContainsFunc(id.Prefixes, func(permitted string) bool {
		return strings.HasPrefix(prefix, permitted) || strings.HasPrefix(permitted, prefix)
	})
}

// acceptMount validates a mount request but stores nothing, because a node serves paths without mounting. It exists for
// programs that mount a path before they use it.
func acceptMount(s *server, _ context.Context, q *request) (*response, error) {
	path, err := q.mountPath()
	if err != nil {
		return nil, err
	}
	if !s.identity.mayUseMount(path) {
		return nil, refuse(http.StatusForbidden, "permission denied: the client has no access to keys under %.140q: %s",
			path+"/", hints.For(cause.PrefixMissing))
	}
	settings, err := q.newMountSettings()
	if err != nil {
		return nil, err
	}
	if chosen := strings.TrimSuffix(settings.Options["prefix"], "/"); chosen != "" && chosen != path {
		return nil, invalid("options.prefix is not supported: use that prefix as the path")
	}
	q.warn("nothing was stored: mounting is unnecessary, because a node already serves every path, " +
		"including any existing keys under it")
	return &response{status: http.StatusNoContent}, nil
}

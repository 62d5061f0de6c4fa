package vault

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/internal/authmount"
)

// nodeOpenEndpoints has the paths that a node answers without a token.
var nodeOpenEndpoints = slices.Concat(statusEndpoints, []endpoint{
	{opRead, "sys/health", health, healthFields.with(fieldTable{"quorum": supported(asFlag)})},
	{opWrite, "auth/{any}/login", loginAtNode, fieldTable{
		"role": supported(asShortText), "jwt": supported(asText), "role_id": supported(asShortText), "secret_id": supported(asText),
	}},
})

// Why a node refuses an operation.
const (
	noChildren = "child tokens: an operator makes tokens with nodectl client add; in Terraform, set skip_child_token"
	noRevoking = "revoke-self: a token is valid until its end, or until an operator runs nodectl client remove"
	noMounts   = "a path is the beginning of the names of its keys, and has no settings; nodectl key disable stops a key"
)

// nodeEndpoints has the further paths of a node that belong to no mount.
var nodeEndpoints = slices.Concat(commonEndpoints, []endpoint{
	{opWrite, "sys/mounts/{any}", acceptMount, mountFields},
	{opRead, "auth/token/lookup-self", lookupIdentity, ownTokenField},
	{opWrite, "auth/token/lookup-self", lookupIdentity, ownTokenField},
	{opWrite, "auth/token/renew-self", renewIdentity, ownTokenField.with(fieldTable{"increment": noEffect(asLifetime)})},

	{opDelete, "sys/mounts/{any}", notSupported("unmounting: " + noMounts), nil},
	{opWrite, "sys/mounts/{any}/tune", notSupported("tuning: " + noMounts), nil},
	{opWrite, "auth/token/create", notSupported(noChildren), nil},
	{opWrite, "auth/token/create-orphan", notSupported(noChildren), nil},
	{opWrite, "auth/token/revoke-self", notSupported(noRevoking), nil},
	{opWrite, "auth/{any}/role/{any}", notSupported("roles: a role is a client, which nodectl client add makes"), nil},
})

// joinLoginMount makes one segment of the mount in the path of a login, which may have slashes.
func joinLoginMount(path []string) []string {
	if last := len(path) - 1; last > 2 && path[0] == "auth" && path[last] == "login" {
		return []string{"auth", strings.Join(path[1:last], "/"), "login"}
	}
	return path
}

// loginAtNode serves the methods jwt, kubernetes and approle. The fields say which is meant, whatever the mount.
func loginAtNode(s *server, _ context.Context, q *request) (*response, error) {
	role, jwt := q.fields.text("role"), strings.TrimSpace(q.fields.text("jwt")) // files often end with a line break
	roleID, secretID := q.fields.text("role_id"), strings.TrimSpace(q.fields.text("secret_id"))
	switch {
	case jwt != "" && secretID == "":
		text, id, err := s.host.Login(q.http, cmp.Or(role, authmount.Name(q.http.URL.Path)), jwt)
		if err != nil {
			return nil, translate(err).withReason(reasonLogin)
		}
		return id.lease(text), nil
	case roleID != "" && secretID != "" && jwt == "":
		err := s.authenticate(q.http, secretID)
		if isDenied(err) || err == nil && s.identity.Client != roleID {
			err = refuse(http.StatusForbidden, "permission denied: invalid role or secret ID: "+
				"want the name of a client that has not ended, and its token").withReason(reasonLogin)
		}
		if err != nil {
			return nil, err
		}
		return s.identity.lease(secretID), nil
	}
	return nil, invalid("missing credentials: want either role and jwt, or role_id and secret_id")
}

// mounts returns the paths that the client's prefixes name.
func (id Identity) mounts() mounts {
	all := mounts{}
	for _, prefix := range id.Prefixes {
		if end := strings.LastIndex(prefix, "/"); end > 0 {
			all[prefix[:end]] = mount{Prefix: prefix[:end]}
		}
	}
	return all
}

// mayUseMount reports whether the client may have keys in a mount.
func (id Identity) mayUseMount(path string) bool {
	_, named := id.mounts()[path]
	return named || slices.ContainsFunc(id.Prefixes, func(p string) bool { return strings.HasPrefix(path+"/", p) })
}

// acceptMount changes nothing, because a node serves every path. It is for programs that mount first.
func acceptMount(s *server, _ context.Context, q *request) (*response, error) {
	path, err := q.mountPath()
	if err != nil {
		return nil, err
	}
	if !s.identity.mayUseMount(path) {
		return nil, refuse(http.StatusForbidden, "permission denied: the client has no prefix for %.140q", path+"/")
	}
	settings, err := q.newMountSettings()
	if err != nil {
		return nil, err
	}
	if chosen := strings.TrimSuffix(settings.Options["prefix"], "/"); chosen != "" && chosen != path {
		return nil, invalid("options.prefix is not supported: use that prefix as the path")
	}
	q.warn("nothing was stored: a node serves every path without a mount, with the keys that it has already")
	return &response{status: http.StatusNoContent}, nil
}
